//! Which values can be cached, and what the error says about the others. Job arguments have the
//! same encoding.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::CString;
use std::fmt::Debug;

use lock_runtime::{LockError, LockManager};
use lock_tests::common::LONG;
use lock_tests::spawn;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::json;
use serde_json::value::to_raw_value;

use crate::each_backend_or_store;

/// Returns what a second call gets after a first one has returned `value`.
async fn cached<T: Serialize + DeserializeOwned>(locks: &LockManager, value: T) -> Result<T, LockError> {
    locks.forget("value").await.unwrap();
    let first = locks
        .lock("value")
        .fingerprint(())
        .run_once(LONG, async { Ok::<_, ()>(value) });
    assert!(first.await.unwrap().is_ok());
    let second = locks
        .lock("value")
        .fingerprint(())
        .run_once(LONG, async { Err::<T, _>("it ran again") });
    second.await.map(Result::unwrap)
}

/// Compares the `Debug` output, because NaN is not equal to itself.
async fn assert_round_trips<T: Serialize + DeserializeOwned + Debug>(locks: &LockManager, value: T) {
    let expected = format!("{value:?}");
    assert_eq!(format!("{:?}", cached(locks, value).await.expect(&expected)), expected);
}

/// Returns why `value` cannot be cached, which must not show any of it.
async fn refusal<T: Serialize + DeserializeOwned + Debug>(value: T) -> String {
    let error = cached(&LockManager::in_memory(), value).await.unwrap_err();
    assert!(matches!(error, LockError::UnreadableResult { .. }), "{error}");
    let text = std::error::Error::source(&error).unwrap().to_string();
    assert!(!text.contains("4711") && !text.contains("secret"), "{text}");
    text
}

#[derive(Debug, Serialize, Deserialize)]
struct Id(u64);

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "@type")]
enum Event {
    Paid {
        id: Id,
        note: Option<String>,
        #[serde(flatten)]
        rest: BTreeMap<String, serde_json::Value>,
    },
}

/// Distinguishes a missing field from `null`, with the usual double `Option`.
#[derive(Debug, Serialize, Deserialize)]
struct Patch {
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    name: Option<Option<String>>,
}

fn present<'de, D: serde::Deserializer<'de>>(field: D) -> Result<Option<Option<String>>, D::Error> {
    Option::deserialize(field).map(Some)
}

#[tokio::test]
async fn cached_values_round_trip_unchanged() {
    each_backend_or_store(async |fixture| {
        let locks = fixture.manager();
        assert_round_trips(locks, Some(())).await;
        assert_round_trips(locks, vec![None, Some(None), Some(Some(None)), Some(Some(Some(1)))]).await;
        assert_round_trips(locks, (f64::NAN, Some(f32::INFINITY), f64::NEG_INFINITY, -0.0, 0.1_f32)).await;
        assert_round_trips(locks, HashMap::from([((1, "a\0\u{1}".to_owned()), u128::MAX)])).await;
        assert_round_trips(locks, (u128::MAX, i128::MIN)).await;
        assert_round_trips(locks, Some(json!(null))).await;
        assert_round_trips(locks, json!({"$ron": "Some(1)"})).await;
        assert_round_trips(locks, Patch { name: Some(None) }).await;
        let rest = BTreeMap::from([("more".to_owned(), json!([null, 1.5]))]);
        let (id, note) = (Id(7), None);
        assert_round_trips(locks, Event::Paid { id, note, rest }).await;
    })
    .await;
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Ids {
    One(Id),
    Many(Vec<u64>),
}

#[derive(Debug, Serialize, Deserialize)]
enum Status {
    Open,
    Held(Id),
    Split(u8, i8),
    Sent { to: char },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "@type")]
enum Change {
    Edit {
        #[serde(rename = "@id")]
        id: Id,
        status: Vec<Status>,
        note: Option<Option<String>>,
        seats: BTreeMap<(u8, u8), Option<()>>,
        rows: BTreeMap<u8, f32>,
    },
}

#[tokio::test]
async fn non_json_values_round_trip_inside_nested_types() {
    let locks = &LockManager::in_memory();
    let all = || {
        vec![
            Status::Open,
            Status::Held(Id(1)),
            Status::Split(2, -3),
            Status::Sent { to: '"' },
        ]
    };
    let change = Change::Edit {
        id: Id(7),
        status: all(),
        note: Some(None),
        seats: [((1, 2), Some(())), ((1, 3), None)].into(),
        // The second number changes if it is parsed as an `f64` and then narrowed.
        rows: [(1, f32::NAN), (2, 7.038531e-26)].into(),
    };
    assert_round_trips(locks, change).await;
    assert_round_trips(locks, (Ids::One(Id(7)), all(), f64::NAN)).await;
    let name = Some(Some("a".into()));
    assert_round_trips(locks, (Patch { name }, f64::NAN)).await;
    assert_round_trips(locks, (json!({"a": [1.0, 1e300, null, {}, []]}), i128::MIN, f64::NAN)).await;
    assert_round_trips(
        locks,
        (to_raw_value(&[1]).unwrap(), CString::new("a").unwrap(), f64::NAN),
    )
    .await;
}

#[derive(Debug, Serialize, Deserialize)]
struct Row {
    #[serde(skip_deserializing)]
    id: u64,
    name: String,
}

#[tokio::test]
async fn field_that_is_not_read_back_is_named_without_its_value() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Page {
        mean: f64,
        rows: HashMap<String, Vec<Row>>,
    }
    let row = |id, name: &str| Row { id, name: name.into() };
    assert!(refusal(row(4711, "secret")).await.contains("the field `id`"));
    let rows = [("secret".into(), vec![row(0, "z"), row(4711, "a")])].into();
    let text = refusal(Page { mean: f64::NAN, rows }).await;
    assert!(text.contains("the field `rows[…][…].id`"), "{text}");
}

#[tokio::test]
async fn order_of_set_is_no_change() {
    let set: HashSet<_> = (0..20_000).map(|number| (number, number.to_string())).collect();
    assert_eq!(cached(&LockManager::in_memory(), set.clone()).await.unwrap(), set);
}

#[derive(Debug, Serialize, Deserialize)]
struct Report {
    #[serde(skip)]
    draft: Option<u8>,
    pages: f64,
    /// In JSON this field would silently be read as `None`, because serde cannot parse numeric map
    /// keys in a flattened field.
    #[serde(flatten)]
    index: Option<Index>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Index {
    chapters: BTreeMap<u8, u8>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Reading {
    Json(serde_json::Value),
    Number(f64),
}

#[tokio::test]
async fn round_trip_check_rejects_changed_value_but_allows_unserialized_field() {
    // The first variant reads NaN as `null`.
    let changed = cached(&LockManager::in_memory(), Reading::Number(f64::NAN)).await;
    assert!(
        matches!(changed, Err(LockError::UnreadableResult { .. })),
        "{changed:?}"
    );
    for pages in [2.0, f64::INFINITY] {
        let index = || {
            Some(Index {
                chapters: [(1, 2)].into(),
            })
        };
        let report = Report {
            draft: Some(1),
            pages,
            index: index(),
        };
        let read = cached(&LockManager::in_memory(), report).await.unwrap();
        assert_eq!((read.draft, read.pages, read.index), (None, pages, index()));
    }
}

#[derive(Debug, Deserialize)]
enum Unstorable {
    Fails,
    Panics,
}

impl Serialize for Unstorable {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Fails => Err(serde::ser::Error::custom("unknown customer Alice")),
            Self::Panics => panic!("this code panics on purpose"),
        }
    }
}

#[tokio::test]
async fn unserializable_success_still_prevents_second_run() {
    each_backend_or_store(async |fixture| {
        let error = cached(fixture.manager(), Unstorable::Fails).await.unwrap_err();
        assert!(matches!(error, LockError::UnreadableResult { .. }), "{error}");
        let source = std::error::Error::source(&error).unwrap().to_string();
        assert!(
            source.contains("`Serialize` has failed") && !source.contains("Alice"),
            "{source}"
        );

        let call = || {
            fixture
                .manager()
                .lock("panic")
                .fingerprint(())
                .run_once(LONG, async { Ok::<_, ()>(Unstorable::Panics) })
        };
        assert!(spawn(call()).await.unwrap_err().is_panic());
        assert!(matches!(call().await, Err(LockError::UnreadableResult { .. })));
    })
    .await;
}

/// Declares a newtype whose `Deserialize` applies `$change`.
macro_rules! changed_when_read {
    ($name:ident($content:ty), $change:expr) => {
        #[derive(Debug, Serialize)]
        struct $name($content);

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                <$content>::deserialize(deserializer).map($change).map(Self)
            }
        }
    };
}

/// A decimal type keeps fewer digits than a float, and a duration keeps whole nanoseconds.
#[tokio::test]
async fn rounding_of_float_is_no_change() {
    changed_when_read!(Decimal(f64), |float| format!("{float:.15e}").parse::<f64>().unwrap()
        + 0.0);
    changed_when_read!(Seconds(f64), |float| (float * 1e9).floor() / 1e9);
    changed_when_read!(Cents(f64), |float| (float.min(1e9) * 100.0).round() / 100.0);
    let locks = &LockManager::in_memory();
    let prices = (0..1_000).flat_map(|price| [-1.0, 1e12].map(|unit| Decimal(f64::from(price) * unit / 1.19)));
    cached(locks, Vec::from_iter(prices)).await.unwrap();
    // Rounding changes the order in which these would be sorted.
    let laps = vec![(Seconds(1.000_000_000_1), 'b'), (Seconds(1.000_000_000_2), 'a')];
    cached(locks, laps).await.unwrap();
    for float in [0.001, f64::INFINITY, f64::NAN] {
        assert!(refusal(Cents(float)).await.contains("not read back"));
    }
}

#[tokio::test]
async fn only_zero_may_lose_its_sign() {
    changed_when_read!(Unsigned(String), |text| text.replace('-', ""));
    let fees = Vec::from(["-0.00", "-0", "0.5"].map(|text| Unsigned(text.into())));
    cached(&LockManager::in_memory(), fees).await.unwrap();
    for text in ["-0.01", "-1e-999", "-", "A-0"] {
        assert!(refusal(Unsigned(text.into())).await.contains("not read back"));
    }
}

#[tokio::test]
async fn only_maps_and_sequences_may_change_their_order() {
    changed_when_read!(Swapped((u32, u32)), |(from, to)| (to, from));
    changed_when_read!(Unique(Vec<u32>), |items| Vec::from_iter(BTreeSet::from_iter(items)));
    for (from, to) in [(2, 1), (2_000, 1_000)] {
        cached(&LockManager::in_memory(), Unique(vec![from, to])).await.unwrap();
        assert!(refusal(Unique(vec![from, to, from])).await.contains("not read back"));
        assert!(refusal(Swapped((from, to))).await.contains("not read back"));
    }
}

#[tokio::test]
async fn field_that_cannot_be_deserialized_is_named_without_its_value() {
    fn as_text<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(number)
    }
    fn quoting<'de, D: serde::Deserializer<'de>>(field: D) -> Result<String, D::Error> {
        Err(serde::de::Error::custom(String::deserialize(field)?))
    }
    #[derive(Debug, Serialize, Deserialize)]
    enum Payment {
        Card {
            #[serde(serialize_with = "as_text")]
            card: u64,
        },
        Voucher(#[serde(deserialize_with = "quoting")] String),
    }
    let by_customer = |payment| (f64::NAN, HashMap::from([("secret".to_owned(), payment)]));
    let text = refusal(by_customer(Payment::Card { card: 4711 })).await;
    assert!(
        text.contains("`[…][…].Card.card`") && text.contains("expected u64"),
        "{text}"
    );
    assert!(refusal(Payment::Voucher("secret".into())).await.contains("`Voucher`"));
}

#[tokio::test]
async fn result_of_another_type_is_not_quoted() {
    let locks = LockManager::in_memory();
    cached(&locks, "secret".to_owned()).await.unwrap();
    let repeat = locks
        .lock("value")
        .fingerprint(())
        .run_once(LONG, async { Ok::<_, ()>(Status::Open) });
    let text = format!("{:?}", repeat.await.unwrap_err());
    assert!(text.contains("unknown variant") && !text.contains("secret"), "{text}");
}

/// Caches `old`, and returns what a repeat gets whose type is `T`.
async fn after_deploy<T: Serialize + DeserializeOwned>(
    locks: &LockManager,
    old: impl Serialize + DeserializeOwned,
) -> Result<T, LockError> {
    cached(locks, old).await.unwrap();
    let repeat = locks
        .lock("value")
        .fingerprint(())
        .run_once(LONG, async { Err("it ran again") });
    repeat.await.map(Result::unwrap)
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Receipt {
    number: u64,
    #[serde(alias = "comment")]
    note: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    coupon: Option<String>,
    #[serde(default)]
    cents: u64,
}

#[tokio::test]
async fn error_for_new_required_field_advises_default() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Strict {
        number: u64,
        cents: u64,
    }
    let locks = &LockManager::in_memory();
    let error = after_deploy::<Strict>(locks, json!({"number": 7})).await.unwrap_err();
    assert!(error.to_string().contains("`#[serde(default)]`"), "{error}");
    let receipt = after_deploy::<Receipt>(locks, json!({"number": 7})).await;
    assert_eq!(receipt.unwrap().number, 7);
}

#[tokio::test]
async fn result_with_renamed_optional_field_is_unreadable_until_it_has_an_alias() {
    #[derive(Serialize, Deserialize)]
    struct Mended {
        #[serde(alias = "remark")]
        note: Option<String>,
    }
    each_backend_or_store(async |fixture| {
        let old = json!({"number": 7, "remark": "secret", "coupon": "a", "cents": 1});
        let error = after_deploy::<Receipt>(fixture.manager(), old.clone())
            .await
            .unwrap_err();
        assert!(matches!(error, LockError::UnreadableResult { .. }), "{error}");
        let text = format!("{error} {error:?}");
        assert!(text.contains("remark") && text.contains("#[serde(alias"), "{text}");
        assert!(!text.contains("secret"), "{text}");
        let mended = after_deploy::<Mended>(fixture.manager(), old).await.unwrap();
        assert_eq!(mended.note.as_deref(), Some("secret"));
    })
    .await;
}

#[tokio::test]
async fn renamed_field_is_found_if_nested_or_not_serialized() {
    type Receipts = (BTreeMap<String, Vec<Receipt>>, f64);
    let old = json!({"number": 7, "note": "a", "voucher": "b", "cents": 1});
    // The second number is stored as RON.
    for number in [1.0, f64::NAN] {
        let old = (json!({"secret": [old]}), number);
        let error = after_deploy::<Receipts>(&LockManager::in_memory(), old).await;
        let text = format!("{:?}", error.unwrap_err());
        assert!(text.contains("voucher") && !text.contains("secret"), "{text}");
    }
}

#[tokio::test]
async fn redaction_hides_keys_of_former_map() {
    let builder = LockManager::builder().url("memory://").redact_keys(true);
    let old = json!({"number": 7, "secret": 1});
    let error = after_deploy::<Receipt>(&builder.connect().await.unwrap(), old).await;
    let text = format!("{:?}", error.unwrap_err());
    assert!(!text.contains("secret"), "{text}");
}

#[tokio::test]
async fn result_with_other_changes_is_returned() {
    for old in [
        json!({"number": 7}),
        json!({"number": 7, "remark": null}),
        json!({"number": 7, "note": "a", "coupon": "b", "cents": 1, "removed": true}),
        json!({"number": 7, "comment": "has an alias"}),
    ] {
        let receipt = after_deploy::<Receipt>(&LockManager::in_memory(), old).await;
        assert_eq!(receipt.unwrap().number, 7);
    }
}

#[tokio::test]
async fn set_of_variants_in_another_order_is_returned() {
    #[derive(PartialEq, Eq, Hash, Serialize, Deserialize)]
    enum Line {
        Article { id: u32 },
        Fee { cents: u32 },
    }
    let lines = (0..50).flat_map(|id| [Line::Article { id }, Line::Fee { cents: 100 + id }]);
    let old: HashSet<_> = lines.collect();
    let repeat = after_deploy::<HashSet<Line>>(&LockManager::in_memory(), old).await;
    assert_eq!(repeat.unwrap().len(), 100);
}
