//! How records spread: what each peer knows, what it pushes, and how the mesh is connected.

pub(crate) mod broadcast;
pub mod message;
mod owner;
pub mod records;
pub mod replica;
mod summary;
pub(crate) mod topology;
