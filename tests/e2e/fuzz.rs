//! Runs the fuzz targets on their *seeds*, which are sample inputs, and on a fixed sequence of mutations of those.
//! `make campaign NAME=fuzz` searches much further.

use std::panic::catch_unwind;

use forebay_fuzz::{Subject, TARGETS};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

/// A long input takes about as long as this many short ones.
const MUTATIONS_PER_LONG_INPUT: usize = 100;
/// Two such ranges make an input as long as the fuzzer's.
const REPEATED_BYTES: usize = 4_096;

#[test]
fn only_genuine_signatures_are_accepted() {
    run(&forebay_fuzz::signatures::SUBJECT, 3_000);
}

#[test]
fn keys_match_a_reference_parser() {
    run(&forebay_fuzz::keys::SUBJECT, 5_000);
}

#[test]
fn accepted_manifests_are_valid() {
    run(&forebay_fuzz::manifests::SUBJECT, 1_000);
}

#[test]
fn accepted_pack_files_are_intact() {
    run(&forebay_fuzz::pack_files::SUBJECT, 500);
}

#[test]
fn urls_match_a_reference_parser() {
    run(&forebay_fuzz::urls::SUBJECT, 20_000);
}

#[test]
fn mapped_urls_stay_below_their_base() {
    run(&forebay_fuzz::url_mapping::SUBJECT, 10_000);
}

#[test]
fn each_account_gets_only_its_own_events() {
    run(&forebay_fuzz::accounts::SUBJECT, 3_000);
}

#[test]
fn forwarded_queries_are_harmless() {
    run(&forebay_fuzz::queries::SUBJECT, 3_000);
}

#[test]
fn callback_tokens_have_one_spelling() {
    run(&forebay_fuzz::callbacks::SUBJECT, 2_000);
}

#[test]
fn delays_are_read_consistently() {
    run(&forebay_fuzz::delays::SUBJECT, 5_000);
}

#[test]
fn response_rules_match_a_reference_parser() {
    run(&forebay_fuzz::response_rules::SUBJECT, 2_000);
}

/// A body that cannot be decoded never reaches a guest.
#[test]
fn content_is_decoded_whole_or_not_at_all() {
    run(&forebay_fuzz::content_codings::SUBJECT, 100);
}

#[test]
fn guest_codecs_match_reference_decoders() {
    run(&forebay_fuzz::codecs::SUBJECT, 3_000);
}

#[test]
fn token_responses_yield_only_usable_grants() {
    run(&forebay_fuzz::token_responses::SUBJECT, 5_000);
}

/// Whatever a tenant, a sender or a server supplies is expanded, decoded and matched within named bounds.
#[test]
fn token_requests_are_bounded() {
    run(&forebay_fuzz::token_requests::SUBJECT, 1_000);
}

#[test]
fn json_check_matches_a_reference_parser() {
    run(&forebay_fuzz::json::SUBJECT, 2_000);
}

#[test]
fn variables_cannot_move_an_endpoint() {
    run(&forebay_fuzz::endpoints::SUBJECT, 3_000);
}

#[test]
fn link_requests_cannot_claim_more_than_they_prove() {
    run(&forebay_fuzz::links::SUBJECT, 3_000);
}

#[test]
fn aws_signatures_match_a_reference_verifier() {
    run(&forebay_fuzz::sigv4::SUBJECT, 2_000);
}

#[test]
fn campaign_runs_every_target() {
    let line = format!("{{FUZZ_TARGETS:-{}}}", TARGETS.map(|target| target.name).join(" "));
    assert!(include_str!("../fuzz/run").contains(&line), "tests/fuzz/run lacks {line}");
}

fn run(subject: &Subject, mutations: usize) {
    let check = |input: &[u8]| {
        catch_unwind(|| subject.check(input)).unwrap_or_else(|_| panic!("input: b\"{}\"", input.escape_ascii()))
    };
    let seeds = (subject.seeds)();
    for seed in &seeds {
        check(seed);
    }
    let mut rng = StdRng::seed_from_u64(0);
    let valid = (0..mutations).filter(|_| check(&mutate(&seeds, &mut rng))).count();
    assert!((mutations / 50..mutations).contains(&valid), "{valid} of {mutations} inputs are valid");
    for _ in 0..mutations / MUTATIONS_PER_LONG_INPUT {
        check(&lengthen(seeds.choose(&mut rng).unwrap(), &mut rng));
    }
}

/// Repeats two short ranges of a seed, to provoke work that grows with the product of their lengths.
fn lengthen(seed: &[u8], rng: &mut StdRng) -> Vec<u8> {
    let mut starts = [(); 2].map(|()| rng.random_range(0..seed.len().max(1)));
    starts.sort_unstable();
    let mut input = seed.to_vec();
    for start in starts.into_iter().rev() {
        let piece = &seed[start..seed.len().min(start + rng.random_range(1..=8))];
        input.splice(
            start..start,
            piece.iter().copied().cycle().take(REPEATED_BYTES / piece.len().max(1) * piece.len()),
        );
    }
    input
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

mod extended {
    use super::*;

    #[test]
    fn redirects_stay_in_scope() {
        run(&forebay_fuzz::redirects::SUBJECT, 3_000);
    }
}
