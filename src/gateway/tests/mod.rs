//! Tests that span several files of the module.

mod kernel;
mod state;
