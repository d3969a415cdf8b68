//! TiDB makes some statements find the key of a join in a derived table. These tests compare each form of that with a
//! subquery in the join's `ON`, so that the other engines do not pay for it.

use crate::queue::lane::BY_KEY_VIA_ID;
use crate::queue::promotion::SOURCE_SUCCESSORS;
use crate::queue::sweep::SOURCE_LANES;
use crate::tests::backlog::BacklogShape;
use crate::tests::measure::start_measured;
use crate::tests::*;

const DIRECT_LANE: &str = "
    SELECT kind, tenant, pack, `key`, lane_scope, id, head, last_ordinal
    FROM {batch} {join} lane {index:PRIMARY} ON lane.id = (
        SELECT keyed.id FROM lane AS keyed
        WHERE keyed.tenant = :tenant AND keyed.pack = :pack AND keyed.kind = :kind AND keyed.`key` = :key
            AND keyed.lane_scope = :lane_scope)
    FOR UPDATE OF lane";

const DIRECT_SUCCESSORS: &str = "
    SELECT :lane_id AS lane_id, :after AS after_ordinal, ordinal, blockers, pack, work_type, generation
    FROM {batch} {join} work_item {index:PRIMARY} ON work_item.ordinal = (
        SELECT waiting.ordinal FROM work_item AS waiting
        WHERE waiting.waiting_source = :lane_id AND waiting.lane_ordinal > :after
            AND waiting.work_type IN ({any_work_type})
        ORDER BY waiting.waiting_source, waiting.lane_ordinal LIMIT 1)";

const DIRECT_SWEEP: &str = "
    SELECT lane.id, first.ordinal, first.blockers, first.pack, first.work_type, first.generation, first.route_lane_id,
        first.source_lane_id, head.ordinal AS head, other.head AS other_head
    FROM {batch}
    {join} work_item AS first {index:PRIMARY} ON first.ordinal = (
        SELECT waiting.ordinal FROM work_item AS waiting
        WHERE waiting.waiting_source = :id AND waiting.work_type IN ({any_work_type})
        ORDER BY waiting.waiting_source, waiting.lane_ordinal LIMIT 1)
    {join} lane ON lane.id = :id
    LEFT JOIN work_item AS head ON head.ordinal = lane.head AND head.source_lane_id = lane.id AND head.state <> {done}
        AND (head.lane_ordinal <= first.lane_ordinal OR head.origin = {origin_successor})
    LEFT JOIN lane AS other ON other.id = first.route_lane_id";

/// Returns each of the store's queries for a source's lane, together with its direct form.
fn query_pairs(id: i64, key: &str) -> [[Query; 2]; 3] {
    let tenant = &tenant();
    let pack = &pack();
    let kind = forebay_core::model::lane::LaneKind::Source;
    let lane_scope = "";
    let after = -1_i64;
    [
        [
            query!(BY_KEY_VIA_ID, tenant, pack, kind, key, lane_scope),
            query!(DIRECT_LANE, tenant, pack, kind, key, lane_scope),
        ],
        [query!(SOURCE_SUCCESSORS, lane_id = id, after), query!(DIRECT_SUCCESSORS, lane_id = id, after)],
        [query!(SOURCE_LANES, id), query!(DIRECT_SWEEP, id)],
    ]
}

async fn compare(fixture: &Fixture, lanes: &[(i64, &str)]) {
    for statement in 0..3 {
        let mut costs = [0; 2];
        for (form, cost) in costs.iter_mut().enumerate() {
            let batch = Vec::from_iter(lanes.iter().map(|&(id, key)| query_pairs(id, key)[statement][form].clone()));
            *cost = fixture.min_cost(async |tx| drop(tx.connection.query(batch.clone()).await.unwrap())).await;
        }
        println!("statement {statement}, {} lanes: {costs:?}", lanes.len());
        // SQLite counts instructions instead of rows, and needs a few more for the same seeks.
        let margin = if Backend::current() == Backend::Sqlite { costs[1] / 10 } else { 0 };
        assert!(costs[0] <= costs[1] + margin, "statement {statement} costs {costs:?} for {lanes:?}");
    }
}

#[apply(all_but_oceanbase)]
#[tokio::test]
async fn derived_table_costs_no_more_than_a_subquery_in_the_join() {
    let fixture = start_measured().await;
    fixture.enqueue(["a", "b", "c"].map(|key| fixture.event(key, Some("deep"), "{}")).into()).await;
    let mut raw = RawConnection::open(&fixture).await;
    let deep = (raw.connection().query_one(query!("SELECT id FROM lane")).await.unwrap(), "deep");
    let missing = (-1, "missing");
    for backlog in [None, Some(BacklogShape::DeepLane)] {
        if let Some(shape) = backlog {
            raw.add_backlog(shape, 1_000).await;
        }
        compare(&fixture, &[deep]).await;
        compare(&fixture, &[missing]).await;
        compare(&fixture, &[deep, missing].repeat(4)).await;
    }
}
