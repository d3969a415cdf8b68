//! Supported versions of the guest contract.
//!
//! `check` detects a component's version. This module dispatches linking and calls to that version's bindings.
//!
//! ```text
//! component ──check──> ContractVersion ──link──> LinkedComponent ──instantiate──> Connector ──call──> raw::Output
//! ```
//!
//! Invariants:
//! - Generated types stay private to each version's module. Calls take host types and return [`raw`] types, and imports
//!   are implemented by [`CallState`], so the rest of the host is version-independent.
//! - Results are only converted here. `output` and `reads` validate them, with the same rules for every version.
//! - Adding or removing a version touches only its module, the match arms below and [`ContractVersion::ALL`].

pub(super) mod raw;
mod v0_1;
#[cfg(any(test, feature = "test-util"))]
mod v0_2;

use std::fmt;

use forebay_core::model::pack::{ImportName, Reader};
use forebay_core::model::reading::Reading;
use wasmtime::component::{Component, Instance, InstancePre, Linker};
use wasmtime::{Engine, Store};
use wit_parser::PackageName;

use self::raw::GuestResult;
use super::Invocation;
use super::imports::CallState;
use bytes::Bytes;
use http::{HeaderMap, StatusCode};

/// A version of the `forebay:connector` contract. Semver-compatible releases share a variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContractVersion {
    /// `0.1.0`, in `wit/`.
    V0_1,
    /// A test-only version that is deliberately incompatible with `0.1.0`.
    #[cfg(any(test, feature = "test-util"))]
    V0_2,
}

impl ContractVersion {
    /// All supported versions, oldest first.
    pub(super) const ALL: &[ContractVersion] = &[
        ContractVersion::V0_1,
        #[cfg(any(test, feature = "test-util"))]
        ContractVersion::V0_2,
    ];

    /// The version that new packs are built against.
    pub(super) const CURRENT: ContractVersion = ContractVersion::V0_1;

    /// Name of the WIT world that connectors implement.
    pub(super) const WORLD: &str = "connector";

    /// Returns the versioned package name.
    pub(super) const fn name(self) -> &'static str {
        match self {
            ContractVersion::V0_1 => "forebay:connector@0.1.0",
            #[cfg(any(test, feature = "test-util"))]
            ContractVersion::V0_2 => "forebay:connector@0.2.0",
        }
    }

    /// Returns the WIT source.
    pub(super) const fn wit(self) -> &'static str {
        match self {
            ContractVersion::V0_1 => include_str!("../../../../wit/forebay-connector.wit"),
            #[cfg(any(test, feature = "test-util"))]
            ContractVersion::V0_2 => include_str!("v0_2.wit"),
        }
    }

    /// Returns the version number without the package name.
    pub(super) fn number(self) -> &'static str {
        self.name().split_once('@').map_or("", |(_, number)| number)
    }

    /// Returns whether the version of `package` is semver-compatible with this one. The package name is ignored.
    ///
    /// Before 1.0, a different minor version is incompatible. Pre-releases are never supported.
    pub(super) fn supports(self, package: &PackageName) -> bool {
        let (major, minor) = match self {
            ContractVersion::V0_1 => (0, 1),
            #[cfg(any(test, feature = "test-util"))]
            ContractVersion::V0_2 => (0, 2),
        };
        package.version.as_ref().is_some_and(|version| {
            version.pre.is_empty() && version.major == major && (major > 0 || version.minor == minor)
        })
    }
}

impl fmt::Display for ContractVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Evaluates the same expression for whichever version an enum holds.
macro_rules! by_version {
    ($kind:ident, $value:expr, $inner:ident => $body:expr) => {
        match $value {
            $kind::V0_1($inner) => $body,
            #[cfg(any(test, feature = "test-util"))]
            $kind::V0_2($inner) => $body,
        }
    };
}

/// A component with resolved imports, ready to be instantiated.
pub(super) enum LinkedComponent {
    V0_1(v0_1::ConnectorPre<CallState>),
    #[cfg(any(test, feature = "test-util"))]
    V0_2(v0_2::ConnectorPre<CallState>),
}

impl LinkedComponent {
    /// Links a component, providing only the imports that its manifest allows.
    pub(super) fn link(
        version: ContractVersion,
        engine: &Engine,
        declared: &[ImportName],
        component: &Component,
    ) -> wasmtime::Result<Self> {
        let mut linker = Linker::new(engine);
        match version {
            ContractVersion::V0_1 => {
                v0_1::add_imports(&mut linker, declared)?;
                Ok(Self::V0_1(v0_1::ConnectorPre::new(linker.instantiate_pre(component)?)?))
            }
            #[cfg(any(test, feature = "test-util"))]
            ContractVersion::V0_2 => {
                v0_2::add_imports(&mut linker, declared)?;
                Ok(Self::V0_2(v0_2::ConnectorPre::new(linker.instantiate_pre(component)?)?))
            }
        }
    }

    /// Returns the underlying [`InstancePre`], which instantiates without type-checking exports.
    pub(super) fn instance_pre(&self) -> &InstancePre<CallState> {
        by_version!(Self, self, inner => inner.instance_pre())
    }

    /// Type-checks the instance's exports against the contract.
    pub(super) fn check_export_types(&self, store: &mut Store<CallState>, instance: &Instance) -> wasmtime::Result<()> {
        match self {
            Self::V0_1(_) => v0_1::Connector::new(store, instance).map(drop),
            #[cfg(any(test, feature = "test-util"))]
            Self::V0_2(_) => v0_2::Connector::new(store, instance).map(drop),
        }
    }

    /// Creates a new instance.
    pub(super) async fn instantiate(&self, store: &mut Store<CallState>) -> wasmtime::Result<Connector> {
        match self {
            Self::V0_1(pre) => pre.instantiate_async(store).await.map(Connector::V0_1),
            #[cfg(any(test, feature = "test-util"))]
            Self::V0_2(pre) => pre.instantiate_async(store).await.map(Connector::V0_2),
        }
    }
}

/// A provider's response to a [`ReadRequest`](crate::ReadRequest).
#[derive(Debug, Clone)]
pub struct ReadResponse {
    /// HTTP status code.
    pub status: StatusCode,
    /// Response headers.
    pub headers: HeaderMap,
    /// Response body.
    pub body: Bytes,
}

/// An instance of a connector component.
pub(super) enum Connector {
    V0_1(v0_1::Connector),
    #[cfg(any(test, feature = "test-util"))]
    V0_2(v0_2::Connector),
}

impl Connector {
    pub(super) async fn prepare(
        &self,
        store: &mut Store<CallState>,
        invocation: Invocation<'_>,
    ) -> wasmtime::Result<GuestResult<Vec<raw::Read>>> {
        by_version!(Self, self, inner => inner.prepare(store, invocation).await)
    }

    pub(super) async fn encode_read(
        &self,
        store: &mut Store<CallState>,
        reader: &Reader,
        keys: &[String],
    ) -> wasmtime::Result<GuestResult<raw::HttpRequest>> {
        by_version!(Self, self, inner => inner.encode_read(store, reader, keys).await)
    }

    pub(super) async fn decode_read(
        &self,
        store: &mut Store<CallState>,
        reader: &Reader,
        keys: &[String],
        response: &ReadResponse,
    ) -> wasmtime::Result<GuestResult<raw::Records>> {
        by_version!(Self, self, inner => inner.decode_read(store, reader, keys, response).await)
    }

    pub(super) async fn run(
        &self,
        store: &mut Store<CallState>,
        invocation: Invocation<'_>,
        readings: &[Reading],
    ) -> wasmtime::Result<GuestResult<raw::Output>> {
        by_version!(Self, self, inner => inner.run(store, invocation, readings).await)
    }
}
