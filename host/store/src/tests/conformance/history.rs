//! Tests of the traffic history: named counts that are summed per time interval, and pruned when they are old.

use super::*;
use crate::HistoryRange::{Day, Hour, Week};

#[apply(all_engines)]
#[tokio::test]
async fn history_is_summed_per_interval_and_pruned() {
    let fixture = start().await;
    let add = async |at, count| fixture.store.history().add(at, [("sent".to_owned(), count)].into()).await.unwrap();
    let sent = async |range, now| -> Vec<u64> {
        fixture
            .store
            .history()
            .read(range, now)
            .await
            .unwrap()
            .values()
            .filter_map(|counts| counts.get("sent"))
            .copied()
            .collect()
    };
    let (first, minute) = (Week.align(START), Hour.interval());
    add(first, 1).await;
    add(first + minute / 2, 2).await;
    add(first + minute * 59, 4).await;
    assert_eq!(sent(Hour, first + minute * 59).await, [3, 4]);
    assert_eq!(sent(Week, first + minute * 59).await, [7]);

    add(first + minute * 60, 8).await;
    assert_eq!(sent(Hour, first + minute * 59).await, [4], "the first minute should be deleted");
    assert_eq!(sent(Day, first + minute * 60).await, [3, 4, 8]);
}
