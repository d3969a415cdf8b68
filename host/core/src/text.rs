//! Macros for types whose JSON form is a string. They declare the serde implementations and the OpenAPI schema.

use utoipa::openapi::{ObjectBuilder, Type};

/// Serializes a type with `Display` and deserializes it with `FromStr`. `$schema` describes the text.
macro_rules! text_form {
    ($name:ident, $schema:expr) => {
        text_form!($name as $name, $schema);
    };
    ($name:ident as $schema_name:ident, $schema:expr) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                <String as serde::Deserialize>::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
            }
        }

        impl utoipa::PartialSchema for $name {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                $schema.into()
            }
        }

        impl utoipa::ToSchema for $name {
            fn name() -> std::borrow::Cow<'static, str> {
                stringify!($schema_name).into()
            }
        }
    };
}

/// Gives each variant of a fieldless enum its snake-case name in text, JSON and the OpenAPI document.
#[macro_export]
macro_rules! named_enum {
    ($(#[$($attribute:tt)*])* pub enum $name:ident $variants:tt) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(strum::Display, strum::EnumString, strum::IntoStaticStr, strum::VariantArray)]
        #[derive(serde::Serialize, serde::Deserialize, utoipa::ToSchema)]
        #[strum(serialize_all = "snake_case")]
        #[serde(rename_all = "snake_case")]
        $(#[$($attribute)*])*
        pub enum $name $variants

        impl $name {
            /// All variants, in the order of their declaration.
            pub const ALL: [Self; <Self as strum::VariantArray>::VARIANTS.len()] =
                *<Self as strum::VariantArray>::VARIANTS.as_array().unwrap();

            /// Returns the variant's name.
            pub fn as_str(self) -> &'static str {
                self.into()
            }
        }
    };
}

pub(crate) use text_form;

/// Starts the schema of a string.
pub(crate) fn string_schema() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::String)
}
