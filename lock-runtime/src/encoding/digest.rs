//! Compares two values by what they serialize: stored types need not be `PartialEq`.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use serde::ser::{self, Serialize, Serializer};
use serde_json::Error;

/// Equal for equal values. It leaves out the order of elements, which differs between equal hash maps and sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Digest {
    hash: u64,
    /// JSON writes the value as `null`.
    pub(super) is_null: bool,
    /// The number of parts that JSON writes as `null`, and reads as something else: a `Some` of what is `null` itself, and a float
    /// that is not finite.
    pub(super) ambiguous_nulls: usize,
}

impl Digest {
    /// Fails only if the value's own `Serialize` does.
    pub(super) fn of<T: Serialize + ?Sized>(value: &T) -> Result<Self, Error> {
        value.serialize(Digester)
    }

    fn new(kind: &str, content: impl Hash) -> Self {
        Self {
            hash: BuildHasherDefault::<DefaultHasher>::default().hash_one((kind, content)),
            is_null: false,
            ambiguous_nulls: 0,
        }
    }

    fn null(kind: &str) -> Self {
        Self {
            is_null: true,
            ..Self::new(kind, ())
        }
    }

    fn labelled(self, label: impl Hash) -> Self {
        Self {
            ambiguous_nulls: self.ambiguous_nulls,
            ..Self::new("labelled", (label, self.hash))
        }
    }

    fn add(&mut self, part: Self) {
        self.hash = self.hash.wrapping_add(part.hash);
        self.ambiguous_nulls += part.ambiguous_nulls;
    }
}

struct Digester;

macro_rules! scalars {
    ($($method:ident($ty:ty))*) => {
        $(fn $method(self, value: $ty) -> Result<Digest, Error> { Ok(Digest::new(stringify!($ty), value)) })*
    };
}

macro_rules! compounds {
    ($($compound:ident $method:ident($($name:tt: $ty:ty),*) => $content:expr;)*) => {$(
        type $compound = Compound;
        fn $method(self, $($name: $ty),*) -> Result<Compound, Error> {
            Ok(Compound(Digest::new(stringify!($compound), $content)))
        }
    )*};
}

impl Serializer for Digester {
    type Ok = Digest;
    type Error = Error;

    scalars!(
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
    );
    compounds!(
        SerializeSeq serialize_seq(_: Option<usize>) => ();
        SerializeTuple serialize_tuple(_: usize) => ();
        SerializeTupleStruct serialize_tuple_struct(_: &'static str, _: usize) => ();
        SerializeTupleVariant serialize_tuple_variant(_: &'static str, _: u32, variant: &'static str, _: usize) => variant;
        SerializeMap serialize_map(_: Option<usize>) => ();
        SerializeStruct serialize_struct(_: &'static str, _: usize) => ();
        SerializeStructVariant serialize_struct_variant(_: &'static str, _: u32, variant: &'static str, _: usize) => variant;
    );

    fn serialize_f32(self, value: f32) -> Result<Digest, Error> {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Result<Digest, Error> {
        Ok(Digest {
            is_null: !value.is_finite(),
            ambiguous_nulls: usize::from(!value.is_finite()),
            ..Digest::new("float", (!value.is_nan()).then(|| value.to_bits()))
        })
    }

    fn serialize_none(self) -> Result<Digest, Error> {
        Ok(Digest::null("none"))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Digest, Error> {
        let inner = Digest::of(value)?;
        Ok(Digest {
            is_null: inner.is_null,
            ambiguous_nulls: inner.ambiguous_nulls + usize::from(inner.is_null),
            ..inner.labelled("some")
        })
    }

    fn serialize_unit(self) -> Result<Digest, Error> {
        Ok(Digest::null("unit"))
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<Digest, Error> {
        self.serialize_unit()
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Result<Digest, Error> {
        Ok(Digest::new("variant", variant))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Result<Digest, Error> {
        Digest::of(value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<Digest, Error> {
        Ok(Digest::of(value)?.labelled(variant))
    }
}

/// The sum of the parts so far.
struct Compound(Digest);

macro_rules! parts {
    ($($name:ident { $($method:ident($($field:ident)?))* })*) => {$(
        impl ser::$name for Compound {
            type Ok = Digest;
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($field: &'static str,)? value: &T) -> Result<(), Error> {
                self.0.add(Digest::of(value)?.labelled((stringify!($method), $($field)?)));
                Ok(())
            })*

            fn end(self) -> Result<Digest, Error> {
                Ok(self.0)
            }
        }
    )*};
}

parts!(
    SerializeSeq { serialize_element() }
    SerializeTuple { serialize_element() }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeMap { serialize_key() serialize_value() }
    SerializeStruct { serialize_field(field) }
    SerializeStructVariant { serialize_field(field) }
);
