//! Encodes the JSON that leaves a flow, such as bodies, state and results.
//!
//! A value is either written as it is, or refused. `serde_json` alone would silently turn NaN into `null`.

use serde::ser::{self, Error as _, Serialize, Serializer};
use serde_json::Error;

use crate::Failure;

/// Serializes a value. The failure is permanent, because a retry gets the same recorded responses, and so would compute
/// the same value.
pub(crate) fn write_json(value: &impl Serialize) -> Result<String, Failure> {
    let json = serde_json::to_string(value).map_err(refuse)?;
    // `serde_json` writes NaN and the infinities as `null`, so other documents need no second pass.
    if json.contains("null") {
        value.serialize(FiniteCheck).map_err(refuse)?;
    }
    Ok(json)
}

fn refuse(error: Error) -> Failure {
    Failure::Reject(format!("a value cannot be written as JSON: {error}"))
}

/// A serializer that writes nothing, and fails at a number that is not finite.
struct FiniteCheck;

type Checked<T = ()> = Result<T, Error>;

// Defines methods that ignore their arguments and return `Ok($result)`.
macro_rules! accept {
    ($result:expr => $output:ty: $($method:ident($($argument:ty),*)),+) => {$(
        fn $method(self, $(_: $argument),*) -> Checked<$output> {
            Ok($result)
        }
    )+};
}

// Defines methods that check the nested value which is their last argument.
macro_rules! descend {
    ($receiver:ty: $($method:ident($($argument:ty),*)),+) => {$(
        fn $method<T: Serialize + ?Sized>(self: $receiver, $(_: $argument,)* value: &T) -> Checked {
            value.serialize(FiniteCheck)
        }
    )+};
}

impl Serializer for FiniteCheck {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    fn serialize_f32(self, number: f32) -> Checked {
        self.serialize_f64(number.into())
    }

    fn serialize_f64(self, number: f64) -> Checked {
        if number.is_finite() { Ok(()) } else { Err(Error::custom("a number is NaN or infinite")) }
    }

    accept!(() => ():
        serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64), serialize_i128(i128),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64), serialize_u128(u128),
        serialize_bool(bool), serialize_char(char), serialize_str(&str), serialize_bytes(&[u8]), serialize_none(),
        serialize_unit(), serialize_unit_struct(&str), serialize_unit_variant(&str, u32, &str)
    );
    accept!(Self => Self:
        serialize_seq(Option<usize>), serialize_tuple(usize), serialize_tuple_struct(&str, usize),
        serialize_tuple_variant(&str, u32, &str, usize), serialize_map(Option<usize>), serialize_struct(&str, usize),
        serialize_struct_variant(&str, u32, &str, usize)
    );
    descend!(Self: serialize_some(), serialize_newtype_struct(&str), serialize_newtype_variant(&str, u32, &str));
}

// Implements serde's traits for sequences, maps and structs by checking each element.
macro_rules! compounds {
    ($($name:ident { $($methods:tt)+ })+) => {$(
        impl ser::$name for FiniteCheck {
            type Ok = ();
            type Error = Error;

            descend!(&mut Self: $($methods)+);
            accept!(() => (): end());
        }
    )+};
}

compounds! {
    SerializeSeq { serialize_element() }
    SerializeTuple { serialize_element() }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeMap { serialize_key(), serialize_value() }
    SerializeStruct { serialize_field(&str) }
    SerializeStructVariant { serialize_field(&str) }
}
