//! The `once` option: returns a cached result instead of running the body again.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use crate::backend::result_record::{Fingerprint, Function, ResultSpec};
use crate::call::annotated::{BodyOutput, Call};
use crate::call::attribute::Attribute;
use crate::call::return_type::Fallible;
use crate::encoding::unread::{FindRenamed, renamed_field};
use crate::encoding::{self, EncodingError, ReadBack, Value};
use crate::once::ResultCodec;

/// A value that can be cached. Every type with `Serialize` and `DeserializeOwned` implements this;
/// the trait exists for its error message.
#[diagnostic::on_unimplemented(
    message = "a result of type `{Self}` cannot be cached",
    label = "`once` stores the result, so `{Self}` must be `serde::Serialize` and `serde::Deserialize`",
    note = "for a type that you define: add `#[derive(serde::Serialize, serde::Deserialize)]` to its definition",
    note = "for an HTTP response: move the attribute to an inner function that returns the data, and build the response from that",
    note = "if callers do not need the value: return `Result<(), E>`"
)]
pub trait Cacheable: Sized {
    #[doc(hidden)]
    fn write(&self) -> Result<Box<RawValue>, EncodingError>;
    #[doc(hidden)]
    fn read(text: &str) -> Result<Self, EncodingError>;
    #[doc(hidden)]
    fn read_back(text: &str) -> Result<Value, EncodingError>;
    #[doc(hidden)]
    fn find_renamed(text: &str) -> Option<String>;
}

#[diagnostic::do_not_recommend]
impl<T: Serialize + DeserializeOwned> Cacheable for T {
    fn write(&self) -> Result<Box<RawValue>, EncodingError> {
        encoding::encode(self, Self::read_back)
    }

    fn read(text: &str) -> Result<Self, EncodingError> {
        encoding::decode(text)
    }

    fn read_back(text: &str) -> Result<Value, EncodingError> {
        encoding::read_back::<T>(text)
    }

    fn find_renamed(text: &str) -> Option<String> {
        renamed_field::<T>(text)
    }
}

/// Creates the functions that serialize and deserialize `T`, the `Ok` value of the return type `R`.
///
/// `T` is a separate type parameter so that an uncacheable type causes one compile error rather
/// than several.
#[must_use]
pub const fn result_codec<R: Fallible<Value = T>, T: Cacheable>() -> ResultCodec<R> {
    ResultCodec {
        is_success: |output| output.value().is_some(),
        write: |output| {
            output
                .value()
                .ok_or("the body returned `Err`, and only `Ok` values are cached")?
                .write()
        },
        read: |text| T::read(text).map(R::success),
        read_back: T::read_back,
        find_renamed: T::find_renamed,
    }
}

/// The options `once`, `formerly` and `fingerprint` of a call.
pub struct Once {
    /// How long a result is cached.
    pub ttl: Duration,
    /// Identifies the annotated function, including a method's `Self` type. The macro declares a
    /// helper function `__here` inside the annotated function, and this is the helper's
    /// `type_name`.
    pub inner_item: &'static str,
    /// The paths that the function had before it was renamed or moved.
    pub formerly: &'static [&'static str],
    /// The hash of the user's `fingerprint = …` value, or `None` if that option is not set.
    pub fingerprint: Option<Fingerprint>,
}

impl Attribute {
    /// Lets a cached result stand in for this lock, the lower ones and the body.
    pub fn once<R>(&mut self, codec: &ResultCodec<R>, once: Once) {
        self.set_once(once, codec.read_back, codec.find_renamed);
    }

    fn set_once(&mut self, once: Once, read_back: ReadBack, find_renamed: FindRenamed) {
        self.reject_empty_values();
        self.once = Some(Box::new(ResultSpec {
            function: Some(Function {
                path: self.options.site.function,
                inner_item: once.inner_item,
                formerly: once.formerly,
            }),
            request: None,
            fingerprint: once.fingerprint,
            ttl: once.ttl,
            read_back,
            find_renamed,
        }));
    }
}

impl Call {
    /// Makes the release cache a successful `output`. Do not await between the body and this.
    pub fn cache<R>(&self, codec: &ResultCodec<R>, output: &BodyOutput<R>) {
        if let (Some(body), Some(output)) = (self.body(), output) {
            codec.cache(body, output);
        }
    }

    /// Returns the cached result if there is one, and otherwise `output`. Call this after
    /// [`end`](Self::end), which awaits the commits of a body that has lost its lease.
    pub fn cached_or<R>(&mut self, codec: &ResultCodec<R>, output: BodyOutput<R>) -> BodyOutput<R> {
        match self.take_cached().map(|value| value.decode(codec.read)) {
            None => output,
            Some(Ok(cached)) => Some(Box::new(cached)),
            Some(Err(error)) => {
                self.reject(error);
                None
            }
        }
    }
}
