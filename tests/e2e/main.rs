//! End-to-end tests with the real binary, guests and databases, over loopback HTTP.

mod delivery;
mod extended;
mod faults;
mod flows;
mod fuzz;
mod inbound;
mod operations;
mod packs;
mod support;
mod tenancy;
