//! Parses an argument that names a variant of an enum.

use std::error::Error;
use std::str::FromStr;

use clap::builder::{PossibleValuesParser, TypedValueParser};

/// Returns a parser that accepts the names of `variants`, and lists them in the help.
pub(super) fn one_of<T>(variants: impl IntoIterator<Item = T>) -> impl TypedValueParser<Value = T>
where
    T: Into<&'static str> + FromStr<Err: Error + Send + Sync> + Clone + Send + Sync + 'static,
{
    PossibleValuesParser::new(variants.into_iter().map(Into::<&'static str>::into)).try_map(|name| name.parse::<T>())
}
