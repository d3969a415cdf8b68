//! How the scenario must end. Each constant lists all things of one kind, one per line and in any order.

/// What ends differently in a later recording than one of format 1. The runs of a replaced account have failed before
/// the kill, a refused renewal leaves what its flows have changed, and `steady` has a second connection.
pub(super) const SINCE_FORMAT_2: [(&str, &str); 8] = [
    (r#"a-reader ["200 ok","signal 1","error refused","error refused"]"#, "a-reader failed account_changed"),
    ("forebay.run.failed acme account_changed\n", ""),
    (
        r#"refused scripted subscribe ["1","records 1=1 cursor=1""#,
        r#"refused scripted subscribe ["2","records 1=1 2=2 cursor=2""#,
    ),
    ("/chat/renew/1 key-of-refused-1", "/chat/renew/2 key-of-refused-1"),
    (
        "steady verifier subscribe []",
        r#"steady verifier subscribe []
        steady scripted subscribe ["written"]
        steady verifier subscribe []
        steady scripted subscribe ["2","records 2=2 cursor=2","200 ok"]"#,
    ),
    ("steady timer:scripted handed_off", "steady timer:scripted handed_off\nsteady timer:scripted handed_off"),
    ("steady chat steady-1 ready", "steady chat steady-1 ready\nsteady chat steady-2 ready"),
    ("/chat/renew/1 key-of-steady-1", "/chat/renew/1 key-of-steady-1\n/chat/renew/2 key-of-steady-2"),
];

/// Every execution, from before and after the kill: its tenant, the ID of its webhook or else its pack and flow, and its
/// note or status. The run of a timer has the name of the run that set it. The rest are below.
pub(super) const EXECUTIONS: &str = r#"
acme a-data ["200 ok","1","written"]
acme a-data ignored
acme a-reader ["200 ok","signal 1","error refused","error refused"]
acme a-counter failed account_changed
acme payment ["200 {\"rows\":[],\"count\":1}"]

acme b-data ["200 ok","1","written"]
acme b-data ["200 ok"]
acme b-reader ["200 ok","signal 1","200 ok","records b=1 both=\"b\""]
acme b-counter ["signal 1","1"]
acme round ["signal 1","deleted 1","records swept/0000=1"]
acme a-data/again [""]
acme b-data/again ["1"]
acme hook ["200 ok"]

late parked/1 ["1"]
late parked/2 ["2"]
late parked/3 ["3","200 ok"]
dormant disabled ["200 ok"]

acme scripted poll ["1"]
acme scripted poll ["2"]
dormant scripted poll ["1"]
acme scripted digest ["1"]
demo scripted digest ["1"]
dormant scripted digest ["1"]
kept scripted digest ["1"]
refused scripted digest ["1"]

steady scripted subscribe ["written"]
steady verifier subscribe []
steady scripted subscribe ["1","records 1=1 cursor=1","200 ok"]

kept scripted subscribe ["written"]
kept verifier subscribe []
kept scripted subscribe ["written"]
kept verifier subscribe ["signal 1"]
kept scripted subscribe ["2","records 2=2 cursor=2","200 ok"]

refused scripted subscribe ["written"]
refused verifier subscribe []
refused scripted subscribe ["written"]
refused verifier subscribe ["signal 1"]
refused scripted subscribe ["1","records 1=1 cursor=1","200 ok"]

demo scripted child failed rejected

demo issue-sync-rust issues succeeded
demo issue-sync-rust issues succeeded
demo issue-sync-rust issues succeeded
demo issue-sync-rust issues succeeded
demo issue-sync-rust issues succeeded
demo issue-sync-rust round succeeded
demo issue-sync-rust round succeeded
demo issue-sync-rust round succeeded
demo issue-sync-rust round succeeded
demo issue-sync-rust round succeeded
demo issue-sync-rust round succeeded
demo issue-sync-rust round succeeded
demo issue-sync-rust round succeeded
demo issue-sync-rust round succeeded
demo issue-sync-rust round saved 3, deleted 2, skipped 0
"#;

/// The further executions of a round, if the recorded pack's SDK finds missing rows by marking the listed ones.
pub(super) const SYNC_MARKS: &str = "
demo issue-sync-rust round succeeded
demo issue-sync-rust round succeeded
demo issue-sync-rust round succeeded
";

/// The run whose first write was committed, but not confirmed, at the kill.
pub(super) const WRITES_FINISHED: &str = r#"acme unconfirmed ["200 {\"rows\":[],\"count\":1}","200 {\"rows\":[],\"count\":1}","200 {\"rows\":[],\"count\":1}"]"#;

/// The same run, if the key of its second write has been spent.
pub(super) const WRITES_WITH_SPENT_KEY: &str = r#"acme unconfirmed ["200 {\"rows\":[],\"count\":1}","200 {\"rows\":[],\"count\":1,\"duplicates\":[0]}","200 {\"rows\":[],\"count\":1}"]"#;

/// The same run, if its destination has no server.
pub(super) const WRITES_UNFINISHED: &str = "acme unconfirmed retrying";

/// Every message and timer, apart from notifications: its tenant, destination and state.
pub(super) const MESSAGES: &str = "
acme crm failed
acme crm published
acme timer:scripted handed_off
acme timer:scripted handed_off
steady timer:scripted handed_off
kept chat failed
kept timer:scripted cancelled
kept timer:scripted handed_off
refused chat published
refused timer:scripted cancelled
refused timer:scripted handed_off
";

/// Every connection: its tenant, app, account and status.
pub(super) const CONNECTIONS: &str = "
acme crm b ready
dormant crm d ready
late crm c ready
steady chat steady-1 ready
kept chat kept-2 ready
refused chat refused-1 ready
";

/// The requests after the kill, apart from notifications, each with its bearer token, its query or its body.
pub(super) const REQUESTS: &str = r#"
/crm access-token-b
/crm/b/after access-token-b
/crm/b/hook access-token-b
/crm/b/timer access-token-b

/token client-secret c
/crm/c/parked access-token-c

/crm/expired access-token-d
/token client-secret refresh-token-d
/crm/expired issued-for-refresh-token-d

/chat/renew/1 key-of-steady-1
/chat/renew/2 key-of-kept-2
/chat/renew/1 key-of-refused-1
/chat key-of-refused-1

/gitea/repos/issues/search page=2
/gitea/repos/issues/search page=3
/gitea/repos/issues/search page=1
/gitea/repos/issues/search page=2
/gitea/repos/issues/search page=3
/app/save_issue [{"id":"1","state":null,"title":"edited","updated_at":"2019-12-02T00:00:00Z"}]
/app/save_issue [{"id":"2","state":null,"title":"new","updated_at":"2019-12-01T00:00:00Z"},{"id":"5","state":null,"title":"new","updated_at":"2019-12-01T00:00:00Z"}]
/app/save_issue [{"id":"2","state":null,"title":"new","updated_at":"2019-12-01T00:00:00Z"},{"id":"5","state":null,"title":"new","updated_at":"2019-12-01T00:00:00Z"}]
/app/delete_issue [{"id":"3"},{"id":"4"}]
"#;

/// The notifications after the kill: their type, tenant and cause.
pub(super) const NOTIFICATIONS: &str = "
forebay.run.failed demo rejected
forebay.run.ended acme
forebay.connection.removed kept disconnected

forebay.run.failed acme account_changed
forebay.run.ended demo
forebay.connection.ready late connected
forebay.connection.ready kept account_changed
forebay.connection.ready refused not_kept
";

/// The changes that follow the recorded cursor of the sync's feed.
pub(super) const FEED: &str = "
issue/1 changed
issue/3 deleted
issue/4 deleted
issue/5 added
";
