//! Schemas of strings that have a syntax. A request field selects one with `#[schema(value_type = ..)]`.

use utoipa::openapi::{ObjectBuilder, RefOr, Schema, Type};
use utoipa::{PartialSchema, ToSchema};

macro_rules! syntax {
    ($($name:ident = $pattern:literal;)*) => {$(
        pub(crate) enum $name {}

        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                ObjectBuilder::new().schema_type(Type::String).pattern(Some($pattern)).into()
            }
        }

        impl ToSchema for $name {}
    )*};
}

syntax! {
    Name = "^[a-z0-9][a-z0-9_-]{0,62}$";
    DestinationName = "^(timer:|[a-z0-9][a-z0-9_-]{0,62}[.])?[a-z0-9][a-z0-9_-]{0,62}$";
    EventId = "^evt_[0-9a-f]{32}$";
    RateLimit = "^[+]?[0-9]+/([+]?[0-9]+)?[smhd]( burst [+]?[0-9]+)?$";
}
