//! The `once` option: returns a cached result instead of running the body again.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use crate::call::annotated::{BodyOutcome, Call};
use crate::call::return_type::Fallible;
use crate::encoding::{self, EncodingError, Value};
use crate::once::ResultCodec;
use crate::once::record::{Fingerprint, Function, ResultSpec};

/// A value that can be cached. Every type with `Serialize` and `DeserializeOwned` implements this;
/// the trait exists for its error message.
#[diagnostic::on_unimplemented(
    message = "a result of type `{Self}` cannot be cached",
    label = "`once` stores the result, so `{Self}` must be `serde::Serialize` and `serde::Deserialize`",
    note = "for a type that you define: add `#[derive(serde::Serialize, serde::Deserialize)]` to its definition",
    note = "if callers do not need the value: return `Result<(), E>`"
)]
pub trait Cacheable: Sized {
    #[doc(hidden)]
    fn write(&self) -> Result<Box<RawValue>, EncodingError>;
    #[doc(hidden)]
    fn read(text: &str) -> Result<Self, EncodingError>;
    #[doc(hidden)]
    fn read_back(text: &str) -> Result<Value, EncodingError>;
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

impl<R> Call<R> {
    /// Like [`run`](Self::run), but returns the cached result if there is one. A new successful
    /// result is cached when the lock is released.
    pub async fn run_once<F: Future<Output = R>>(
        &mut self,
        result_codec: ResultCodec<R>,
        once: Once,
        body: Pin<&mut F>,
    ) -> BodyOutcome<R> {
        let options = Box::new(self.options());
        let (key, manager) = match self.start_once(result_codec.read) {
            Ok(found) => found,
            Err(error) => return BodyOutcome::Refused(self.refuse(error)),
        };
        let spec = ResultSpec {
            function: Some(Function {
                path: options.site.function,
                inner_item: once.inner_item,
                formerly: once.formerly,
            }),
            request: None,
            fingerprint: once.fingerprint,
            ttl: once.ttl,
            read_back: result_codec.read_back,
        };
        let run = manager.run_once(key.clone(), &options, (spec, result_codec), &mut self.handle, body);
        match Box::pin(run).await {
            Ok(Ok(output)) => BodyOutcome::Finished(output),
            Ok(Err(reason)) => BodyOutcome::Lost { key, reason },
            Err(error) => BodyOutcome::Refused(self.refuse(error)),
        }
    }
}
