//! Runs the fuzz targets on their seeds and on a fixed sequence of mutations. `make fuzz` searches much further.

use std::panic::catch_unwind;

use forebay_fuzz::Target;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

// ADM-4
#[test]
fn only_genuine_signatures_are_accepted() {
    run(&forebay_fuzz::signatures::TARGET, 3_000);
}

// ADM-7
#[test]
fn keys_match_a_reference_parser() {
    run(&forebay_fuzz::keys::TARGET, 5_000);
}

#[test]
fn accepted_manifests_are_valid() {
    run(&forebay_fuzz::manifests::TARGET, 1_000);
}

#[test]
fn accepted_pack_files_are_intact() {
    run(&forebay_fuzz::pack_files::TARGET, 500);
}

// CRD-3
#[test]
fn urls_match_a_reference_parser() {
    run(&forebay_fuzz::urls::TARGET, 20_000);
}

// CRD-3, URL-1
#[test]
fn mapped_urls_stay_below_their_base() {
    run(&forebay_fuzz::url_mapping::TARGET, 10_000);
}

fn run(target: &Target, mutations: usize) {
    let check = |input: &[u8]| {
        catch_unwind(|| (target.check)(input)).unwrap_or_else(|_| panic!("input: b\"{}\"", input.escape_ascii()))
    };
    let seeds = (target.seeds)();
    for seed in &seeds {
        check(seed);
    }
    let mut rng = StdRng::seed_from_u64(0);
    let valid = (0..mutations).filter(|_| check(&mutate(&seeds, &mut rng))).count();
    assert!((mutations / 50..mutations).contains(&valid), "{valid} of {mutations} inputs are valid");
}

/// Replaces a few short ranges of a seed with a random byte or a piece of another seed.
fn mutate(seeds: &[Vec<u8>], rng: &mut StdRng) -> Vec<u8> {
    let short_range = |length: usize, rng: &mut StdRng| {
        let start = rng.random_range(0..=length);
        start..length.min(start + rng.random_range(0..4))
    };
    let mut input = seeds.choose(rng).unwrap().clone();
    for _ in 0..rng.random_range(1..=2) {
        let donor = seeds.choose(rng).unwrap();
        let piece =
            if rng.random_ratio(1, 4) { vec![rng.random()] } else { donor[short_range(donor.len(), rng)].to_vec() };
        input.splice(short_range(input.len(), rng), piece);
    }
    input
}
