//! One interface to the well-behaved servers of the adapter tests, whether an HTTPS API or a database. A server counts
//! the writes that it gets, and makes each wait at a `Gate` until the test lets it through.

use serde_json::Value;

use super::Adapter;
use super::api::Api;
use super::database::Database;

/// The number of connections that a database allows, and of streams on one connection of HTTP/2.
pub(super) const WIDTH: usize = 8;

/// Where a write waits until the test lets it through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Gate {
    Backlog,
    /// For one write that is to end before the backlog.
    Single,
    /// It is open from the start.
    Open,
}

impl Gate {
    pub(super) const ALL: [Self; 3] = [Self::Backlog, Self::Single, Self::Open];

    /// Returns the name of the path or statement that leads to the gate.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Backlog => "backlog",
            Self::Single => "single",
            Self::Open => "open",
        }
    }
}

pub(super) enum Server {
    Api(Api),
    Database(Database),
}

impl Server {
    pub(super) async fn start(adapter: Adapter) -> anyhow::Result<Self> {
        let server = match adapter {
            Adapter::Http1 | Adapter::Http2 => Self::Api(Api::start(adapter).await?),
            Adapter::Postgres | Adapter::MySql => Self::Database(Database::with_gates(adapter).await?),
        };
        assert_eq!(Adapter::of(server.settings())?, adapter);
        server.open(Gate::Open).await?;
        Ok(server)
    }

    /// Returns the settings of a destination that leads here.
    pub(super) fn settings(&self) -> Value {
        match self {
            Self::Api(api) => api.listener.settings.clone(),
            Self::Database(database) => database.settings.clone(),
        }
    }

    /// Returns the number of writes that wait at `gate`.
    pub(super) async fn held(&self, gate: Gate) -> anyhow::Result<usize> {
        match self {
            Self::Api(api) => Ok(api.held(gate)),
            Self::Database(database) => database.held(gate).await,
        }
    }

    /// Returns the number of writes that have passed `gate` and taken effect.
    pub(super) async fn applied(&self, gate: Gate) -> anyhow::Result<usize> {
        match self {
            Self::Api(api) => Ok(api.applied(gate)),
            Self::Database(database) => database.applied(gate).await,
        }
    }

    /// Lets the writes at `gate` through, and all later ones.
    pub(super) async fn open(&self, gate: Gate) -> anyhow::Result<()> {
        match self {
            Self::Api(api) => api.open(gate),
            Self::Database(database) => database.open(gate).await?,
        }
        Ok(())
    }
}
