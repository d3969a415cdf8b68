//! Divides the events of a request into *pages*, each of which is stored in one transaction.
//!
//! Other requests get their turn at the store between two pages, so a long batch delays them no more than a short one.
//! A request's pages are stored in order, and none after one that has failed.

use forebay_core::model::header::Header;
use forebay_core::model::ids::ReceiptId;
use forebay_platform::env::Env;
use forebay_store::{AccountEvents, Webhook};

/// Maximum number of events in a page.
const PAGE_EVENTS_MAX: usize = 5_000;

/// A parked event has its own copy of the headers. It takes another place in its page for each this many bytes of them.
const PLACE_HEADER_BYTES: usize = 16 * 1_024;

/// Approximate size of an event in memory, apart from its body.
const EVENT_BYTES: usize = 256;

/// Returns the memory of those of a request's `events` that wait behind its first page.
pub(super) fn waiting_bytes(events: usize) -> usize {
    events.saturating_sub(PAGE_EVENTS_MAX) * EVENT_BYTES
}

/// Leaves the first page in `webhook`, and returns the others. Each has a receipt of its own.
pub(super) fn split_off(webhook: &mut Webhook, env: &Env) -> Vec<Webhook> {
    if webhook.events.len() <= PAGE_EVENTS_MAX {
        return Vec::new();
    }
    let mut events = std::mem::take(&mut webhook.events).into_iter();
    let first = Vec::from_iter(events.by_ref().take(PAGE_EVENTS_MAX));
    let mut pages = Vec::new();
    while events.len() > 0 {
        let receipt_id = ReceiptId::new(webhook.received_at, env.id_entropy());
        pages.push(Webhook { receipt_id, events: events.by_ref().take(PAGE_EVENTS_MAX).collect(), ..webhook.clone() });
    }
    webhook.events = first;
    pages
}

/// Returns the pages in which to park the events of `accounts`. An account can continue on the next page.
pub(super) fn of_accounts(accounts: Vec<AccountEvents>) -> Vec<Vec<AccountEvents>> {
    let mut pages = Vec::new();
    let mut page = Vec::new();
    let mut room = PAGE_EVENTS_MAX;
    for mut account in accounts {
        let places = places(&account.headers);
        let mut events = std::mem::take(&mut account.events).into_iter();
        while events.len() > 0 {
            if room < places {
                pages.push(std::mem::take(&mut page));
                room = PAGE_EVENTS_MAX;
            }
            let taken = Vec::from_iter(events.by_ref().take(room / places));
            room -= taken.len() * places;
            page.push(AccountEvents { events: taken, ..account.clone() });
        }
    }
    if !page.is_empty() {
        pages.push(page);
    }
    pages
}

fn places(headers: &[Header]) -> usize {
    let bytes: usize = headers.iter().map(|header| header.name.len() + header.value.len()).sum();
    (1 + bytes / PLACE_HEADER_BYTES).min(PAGE_EVENTS_MAX)
}
