//! Writing, testing, compiling and deploying packs, and the examples.

mod compilation;
mod dev;
mod differential;
mod examples;
mod pack_new;
mod rollout;
mod tooling;
