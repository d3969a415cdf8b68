//! End-to-end tests with the real binary, guests and databases, over loopback HTTP.
//!
//! CI runs a test unless a module in its path says otherwise, or `.ci/test` lists its suite as long. `smoke` has one
//! test for each feature, which `make test` runs too. Only `make test-all` runs `extended`, and only `make campaign`
//! runs `campaign`.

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
