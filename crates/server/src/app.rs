//! The top layer: the `palyrad` command line and its commands. `startup` connects the other layers and runs a replica.

pub(crate) mod cli;
mod join;
mod offline;
mod self_check;
mod startup;
mod systemd;
