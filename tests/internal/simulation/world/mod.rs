//! Everything around the production code: machines, disks, the network, clients, an operator and faults. Each draws from
//! its own stream of random numbers, so a change to one leaves the others as they were.

pub mod client;
pub mod disk;
pub mod engine;
pub mod executor;
pub mod faults;
pub mod host;
pub mod network;
pub mod observed_machine;
pub mod operator;
pub mod peers;
pub mod rng;
pub mod store_client;
pub mod trace;
