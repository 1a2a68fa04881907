//! Counts the parts of a value that JSON writes as `null`, although `null` is read as something else: a `Some` of what is `null`
//! itself, and a float that is not finite. Stored types need not be `PartialEq`, so these counts are compared instead.

use serde::ser::{self, Serialize, Serializer};
use serde_json::Error;

/// Fails only if the value's own `Serialize` does.
pub(super) fn count<T: Serialize + ?Sized>(value: &T) -> Result<usize, Error> {
    let mut counter = Counter(0);
    value.serialize(&mut counter)?;
    Ok(counter.0)
}

/// Its output is true for a value that JSON writes as `null`.
struct Counter(usize);

impl Counter {
    fn count_if(&mut self, is_null: bool) -> Result<bool, Error> {
        self.0 += usize::from(is_null);
        Ok(is_null)
    }
}

macro_rules! constant {
    ($is_null:literal: $($method:ident($($ty:ty),*))*) => {
        $(fn $method(self, $(_: $ty),*) -> Result<bool, Error> { Ok($is_null) })*
    };
}

macro_rules! begin {
    ($($compound:ident $method:ident($($ty:ty),*))*) => {$(
        type $compound = Self;
        fn $method(self, $(_: $ty),*) -> Result<Self, Error> { Ok(self) }
    )*};
}

impl Serializer for &mut Counter {
    type Ok = bool;
    type Error = Error;

    constant!(true: serialize_none() serialize_unit() serialize_unit_struct(&'static str));
    constant!(false:
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_unit_variant(&'static str, u32, &'static str)
    );
    begin!(
        SerializeSeq serialize_seq(Option<usize>)
        SerializeTuple serialize_tuple(usize)
        SerializeTupleStruct serialize_tuple_struct(&'static str, usize)
        SerializeTupleVariant serialize_tuple_variant(&'static str, u32, &'static str, usize)
        SerializeMap serialize_map(Option<usize>)
        SerializeStruct serialize_struct(&'static str, usize)
        SerializeStructVariant serialize_struct_variant(&'static str, u32, &'static str, usize)
    );

    fn serialize_f32(self, value: f32) -> Result<bool, Error> {
        self.count_if(!value.is_finite())
    }

    fn serialize_f64(self, value: f64) -> Result<bool, Error> {
        self.count_if(!value.is_finite())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<bool, Error> {
        let is_null = value.serialize(&mut *self)?;
        self.count_if(is_null)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Result<bool, Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> Result<bool, Error> {
        value.serialize(self).map(|_| false)
    }
}

macro_rules! compound {
    ($($name:ident { $($method:ident($($key:ty)?))* })*) => {$(
        impl ser::$name for &mut Counter {
            type Ok = bool;
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $key,)? value: &T) -> Result<(), Error> {
                value.serialize(&mut **self).map(drop)
            })*

            fn end(self) -> Result<bool, Error> {
                Ok(false)
            }
        }
    )*};
}

compound!(
    SerializeSeq { serialize_element() }
    SerializeTuple { serialize_element() }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeMap { serialize_key() serialize_value() }
    SerializeStruct { serialize_field(&'static str) }
    SerializeStructVariant { serialize_field(&'static str) }
);
