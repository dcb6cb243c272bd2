//! Tests of the rules on a real kernel.

mod bench;
mod packet;
mod sockets;
mod verdicts;
