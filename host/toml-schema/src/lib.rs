//! Schema-driven parsing of `forebay.toml`, `pack.toml` and stored destinations.
//!
//! Each key is declared once, as a field of a serde struct. Serde stops at the first error and knows nothing of ranges,
//! so a document is parsed in three stages, which all add their problems to one [`Report`]:
//!
//! 1. [`Report::parse_toml`] converts the text to JSON and records the line of each key.
//! 2. [`validate()`] checks keys, types and ranges against the struct's JSON Schema. Its messages never include a value,
//!    which may be a secret.
//! 3. [`Report::deserialize`] builds the struct. The caller then checks the constraints between keys.

mod report;
pub mod schema;
pub mod units;
mod validate;

pub use report::{Problem, Report};
pub use validate::{closest, validate};

/// Writes a document as TOML.
///
/// # Panics
///
/// Panics if `document` is not a table, or contains `null`.
pub fn to_toml(document: &serde_json::Value) -> String {
    toml::to_string(document).expect("the document should have a TOML form")
}

/// Declares a table of settings: a serde struct in which each field is followed by `= default`.
///
/// The doc comments are user documentation: they appear in the JSON Schema and the generated reference. `Debug`
/// omits the values, which may be credentials.
#[macro_export]
macro_rules! section {
    (
        $(#[$($attribute:tt)*])*
        $vis:vis struct $name:ident {
            $($(#[$($field_attribute:tt)*])* $field_vis:vis $field:ident: $type:ty = $default:expr,)*
        }
    ) => {
        #[derive(Clone, PartialEq, Eq, serde::Deserialize, schemars::JsonSchema)]
        #[serde(deny_unknown_fields, default)]
        $(#[$($attribute)*])*
        $vis struct $name {
            $($(#[$($field_attribute)*])* $field_vis $field: $type,)*
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                formatter.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $default,)* }
            }
        }
    };
}
