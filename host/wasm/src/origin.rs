//! Recognizes the toolchain that built a component, so that an error about the component can say how to fix its build.
//!
//! `outline` finds the evidence in the binary, and `check` and `report` add the advice to their errors.

/// The toolchain that built a component.
///
/// A component may bear the marks of several, because the runtime of one language is written in another. The greatest
/// variant is the one that its author used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    #[default]
    Unknown,
    Clang,
    Rust,
    Go,
    TinyGo,
    Python,
    /// The engine of `pack build`, or that of `jco componentize --backend qjs`.
    QuickJs,
    /// ComponentizeJS, the default backend of `jco componentize`.
    SpiderMonkey,
}

impl Origin {
    /// Recognizes a language or tool in a `producers` section.
    pub(super) fn from_producer(name: &str) -> Self {
        match name {
            "ComponentizeJS" => Self::SpiderMonkey,
            "componentize-py" | "Python" => Self::Python,
            "TinyGo" => Self::TinyGo,
            "Go" => Self::Go,
            "rustc" | "Rust" | "cargo-component" => Self::Rust,
            _ if name.ends_with("clang") => Self::Clang,
            _ => Self::Unknown,
        }
    }

    /// Recognizes an export of a core module. These tools do not name themselves as producers.
    pub(super) fn from_export(name: &str) -> Self {
        if name == "quickjs_load" || name.starts_with("componentize_qjs_runtime") {
            Self::QuickJs
        } else if name.starts_with("libcomponentize_py_runtime") {
            Self::Python
        } else {
            Self::Unknown
        }
    }

    /// Says how to build a component that does not import WASI.
    ///
    /// Some toolchains are told to target WASI preview 1, because `pack build` replaces those imports of a core module
    /// with an adapter.
    pub(super) fn wasi_advice(self) -> &'static str {
        match self {
            Self::SpiderMonkey => {
                "Pass `--disable all` to `jco componentize`, or build the source with `forebay pack build` and \
                 `build.kind = \"javascript\"`"
            }
            Self::QuickJs => {
                "Pass `--backend-qjs-stub-wasi` and `--backend-qjs-disable-async` to `jco componentize`, or build the \
                 source with `forebay pack build` and `build.kind = \"javascript\"`"
            }
            Self::Python => "Pass `--stub-wasi` to `componentize-py componentize`",
            Self::TinyGo => {
                "Build with `tinygo build -target=wasm-unknown`, and add the WIT with `wasm-tools component embed`"
            }
            Self::Go => {
                "Build with `GOOS=wasip1 GOARCH=wasm go build -buildmode=c-shared`, add the WIT with `wasm-tools \
                 component embed`, and give `pack build` the core module"
            }
            Self::Rust => "Build for wasm32-wasip1 instead of wasm32-wasip2, and give `pack build` the core module",
            Self::Clang => {
                "Build with `--target=wasm32-wasip1 -mexec-model=reactor`, and give `pack build` the core module"
            }
            Self::Unknown => "Build it for a target without WASI, or have the toolchain replace WASI with stubs",
        }
    }

    /// Says how to make a component export the flow.
    pub(super) fn export_advice(self) -> &'static str {
        match self {
            Self::SpiderMonkey | Self::QuickJs => {
                "Export an object named `flow`, and pass Forebay's WIT and `--world-name connector` to `jco componentize`"
            }
            Self::Python => {
                "Define a class named `Flow`, and pass Forebay's WIT and `-w connector` to `componentize-py`"
            }
            Self::Rust => "Call `forebay_sdk::export!(..)` in the crate",
            Self::Go | Self::TinyGo | Self::Clang | Self::Unknown => {
                "Implement the world `connector` of Forebay's WIT. In Rust: `forebay_sdk::export!(..)`"
            }
        }
    }
}
