//! Tests of which changes of a type leave a stored field unread.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicU32, Ordering};

use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;

use super::*;
use crate::encoding::{encode, read_back};

fn stored<T: Serialize + DeserializeOwned>(value: &T) -> String {
    encode(value, read_back::<T>).unwrap().get().to_owned()
}

fn unread_in<T: Serialize + DeserializeOwned>(text: &str) -> Option<String> {
    unread_field(text, &decode::<T>(text).unwrap())
}

/// Checks the unread field of `old` as a `T`, both in JSON and in RON.
#[track_caller]
fn assert_unread<T: Serialize + DeserializeOwned>(old: &serde_json::Value, expected: Option<&str>) {
    assert_eq!(unread_in::<T>(&stored(old)).as_deref(), expected, "{old}");
    let ron = stored(&(old.clone(), f64::NAN));
    assert_eq!(unread_in::<(T, f64)>(&ron).as_deref(), expected, "{ron}");
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

#[derive(Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
struct Line {
    #[serde(alias = "amount")]
    cents: u32,
    #[serde(alias = "rebate", skip_serializing_if = "is_zero")]
    discount: u32,
    #[serde(skip_deserializing)]
    computed: u32,
    #[serde(skip_serializing)]
    retired: u32,
    note: Option<String>,
}

#[derive(PartialEq, Eq, Hash, Serialize, Deserialize)]
enum External {
    #[serde(alias = "Former")]
    Line(Line),
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type")]
enum Internal {
    Line(Line),
    Fee { tax: u32 },
    Free,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type", content = "content")]
enum Adjacent {
    Line(Line),
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(u32),
    Line(Line),
}

#[derive(Serialize, Deserialize)]
struct Flattened {
    id: u32,
    #[serde(flatten)]
    line: Line,
}

#[test]
fn field_is_unread_only_if_the_type_ignores_its_value() {
    let cases = [
        (json!({}), None),
        (json!({"cents": 400, "computed": 0}), None),
        (json!({"amount": 400, "computed": 0}), None),
        (json!({"amount": 0, "rebate": 0}), None),
        (json!({"discount": 0}), None),
        (json!({"retired": 7}), None),
        (json!({"removed": null}), None),
        (json!({"removed": 7}), Some("removed")),
        (json!({"removed": {"secret": 7}}), Some("removed")),
        (json!({"removed": []}), Some("removed")),
        // Another field has the same value.
        (json!({"removed": 0}), Some("removed")),
        (json!({"amount": 7, "removed": 7}), Some("removed")),
    ];
    for (line, expected) in cases {
        let beside = |name: &str, value| {
            let mut object = line.clone();
            object[name] = value;
            object
        };
        assert_unread::<Line>(&line, expected);
        assert_unread::<Untagged>(&line, expected);
        assert_unread::<Flattened>(&beside("id", json!(1)), expected);
        assert_unread::<Internal>(&beside("type", json!("Line")), expected);
        assert_unread::<Adjacent>(&json!({"type": "Line", "content": line}), expected);
        assert_unread::<HashSet<External>>(&json!([{"Line": {"cents": 1}}, {"Former": line}]), expected);
        assert_unread::<HashMap<String, Vec<Line>>>(&json!({"a": [{}], "b": [{}, line]}), expected);
    }
}

#[test]
fn field_of_one_variant_hides_no_unread_field_of_another() {
    let fee = json!({"type": "Fee", "tax": 7});
    assert_unread::<Vec<Internal>>(&json!([fee, {"type": "Free", "tax": 7}]), Some("tax"));
    let aliased = json!({"type": "Line", "amount": 7});
    assert_unread::<Vec<Internal>>(&json!([aliased, {"type": "Free", "amount": 7}]), Some("amount"));
}

#[test]
fn field_that_a_conversion_uses_is_read() {
    #[derive(Serialize, Deserialize)]
    #[serde(from = "BTreeMap<String, u32>")]
    struct Cents(u32);
    impl From<BTreeMap<String, u32>> for Cents {
        fn from(old: BTreeMap<String, u32>) -> Self {
            Self(old.get("euros").map_or(0, |euros| euros * 100))
        }
    }
    assert_unread::<Cents>(&json!({"euros": 4}), None);
    assert_unread::<Cents>(&json!({"euros": 4, "tip": 1}), Some("tip"));
}

#[test]
fn neither_changing_default_nor_large_number_hides_an_unread_field() {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    fn next() -> u32 {
        NEXT.fetch_add(1, Ordering::Relaxed)
    }
    #[derive(Serialize, Deserialize)]
    struct Event {
        #[serde(default = "next")]
        id: u32,
        large: u128,
    }
    let text = format!(r#"{{"large":{},"removed":1}}"#, u128::MAX);
    assert_eq!(unread_in::<Event>(&text).as_deref(), Some("removed"));
}

#[test]
fn large_value_is_decoded_a_limited_number_of_times() {
    static DECODED: AtomicU32 = AtomicU32::new(0);
    fn count() -> bool {
        DECODED.fetch_add(1, Ordering::Relaxed);
        true
    }
    #[derive(Serialize, Deserialize)]
    struct Order {
        #[serde(default = "count")]
        is_new: bool,
        lines: Vec<Line>,
    }
    let mut lines = vec![json!({"amount": 7, "note": "x".repeat(100)}); 1_000];
    lines.push(json!({"removed": 1}));
    assert_eq!(
        unread_in::<Order>(&stored(&json!({"lines": lines}))).unwrap(),
        "removed"
    );
    lines.pop();
    assert_eq!(unread_in::<Order>(&stored(&json!({"lines": lines}))), None);
    assert!(DECODED.load(Ordering::Relaxed) < 200);
}

#[test]
fn fields_that_are_read_hide_no_unread_one_with_their_name_and_value() {
    #[derive(Serialize, Deserialize)]
    struct Order {
        lines: Vec<Line>,
    }
    let line = json!({"cents": 7, "computed": 0, "note": "x".repeat(100)});
    let text = format!(r#"{{"lines":{},"cents":7}}"#, json!(vec![line; 500]));
    assert_eq!(unread_in::<Order>(&text).as_deref(), Some("cents"));
}

#[test]
fn computed_field_may_have_another_value_by_now() {
    assert_unread::<Vec<Line>>(&json!([{"cents": 1, "computed": 7}]), None);
}

#[test]
fn retired_field_reads_all_that_it_contains() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Order {
        #[serde(skip_serializing)]
        _counts: HashMap<String, u32>,
        #[serde(skip_serializing)]
        _any: serde_json::Value,
        #[serde(alias = "former")]
        line: Line,
    }
    assert_unread::<Order>(&json!({"_counts": {"a": 3}, "_any": {"b": {"c": 1}}}), None);
    assert_unread::<Order>(&json!({"_counts": {"a": 3}, "removed": 1}), Some("removed"));
    assert_unread::<Order>(&json!({"former": {"removed": 1}}), Some("removed"));
}

#[test]
fn retired_field_hides_no_rename() {
    #[derive(Serialize, Deserialize)]
    struct Receipt {
        #[serde(default, skip_serializing)]
        _retired: u32,
        note: Option<String>,
    }
    let renamed = |old| renamed_field::<Receipt>(&stored(&old));
    assert_eq!(
        renamed(json!({"_retired": 1, "remark": "a"})).as_deref(),
        Some("remark")
    );
    assert_eq!(renamed(json!({"_retired": 1, "remark": "a", "note": null})), None);
}

#[test]
fn rename_needs_an_unread_field_and_a_missing_one() {
    #[derive(Serialize, Deserialize)]
    struct Receipt {
        #[serde(alias = "comment")]
        note: Option<String>,
    }
    for (old, expected) in [
        (json!({}), None),
        (json!({"remark": null}), None),
        (json!({"note": "a", "removed": {"a": 1}}), None),
        (json!({"comment": null, "removed": 1}), None),
        (json!({"remark": "a"}), Some("remark")),
        (json!({"remark": "a", "other": null}), Some("remark")),
    ] {
        assert_eq!(renamed_field::<Receipt>(&stored(&old)).as_deref(), expected, "{old}");
    }
}

/// Has each kind of type whose serialized form is not simply its fields.
#[derive(Serialize, Deserialize)]
enum Tree {
    Line(Line),
    Set(HashSet<External>),
    Internal(Internal),
    Adjacent(Adjacent),
    Untagged(Untagged),
    Flattened(Flattened),
    Numbers(f32, f64, u128),
    Patch(Option<Option<u32>>),
    Raw(Box<RawValue>),
    List(Vec<Tree>),
    ByNumber(HashMap<i32, Tree>),
    ByPair(HashMap<(u8, String), Tree>),
    Open {
        #[serde(flatten)]
        rest: HashMap<String, u32>,
    },
}

/// Makes random trees. A line's note is `MARK`.
struct Trees(fastrand::Rng);

const MARK: &str = "mark";

impl Trees {
    fn line(&mut self) -> Line {
        Line {
            cents: self.0.u32(..3),
            discount: self.0.u32(..2),
            computed: 0,
            retired: self.0.u32(..2),
            note: Some(MARK.to_owned()),
        }
    }

    fn text(&mut self) -> String {
        let characters = ['a', '"', '\\', '{', '}', ':', ',', '(', 'é', '\n'];
        (0..3).filter_map(|_| self.0.choice(characters)).collect()
    }

    fn several<T, C: FromIterator<T>>(&mut self, mut item: impl FnMut(&mut Self) -> T) -> C {
        (0..self.0.u8(..5)).map(|_| item(self)).collect()
    }

    fn tree(&mut self, depth: u32) -> Tree {
        match self.0.u8(..if depth == 0 { 10 } else { 19 }) {
            0 => Tree::Line(self.line()),
            1 => Tree::Set(self.several(|it| {
                External::Line(Line {
                    retired: 0,
                    ..it.line()
                })
            })),
            2 => Tree::Internal(Internal::Line(self.line())),
            3 => Tree::Adjacent(Adjacent::Line(self.line())),
            4 => Tree::Untagged(Untagged::Line(self.line())),
            5 => Tree::Flattened(Flattened {
                id: 1,
                line: self.line(),
            }),
            6 => Tree::Numbers(self.0.f32(), self.0.f64(), self.0.u128(..)),
            7 => Tree::Patch(self.0.bool().then_some(None)),
            8 => Tree::Raw(RawValue::from_string(r#"{"a": [1.50, {"b": null}]}"#.to_owned()).unwrap()),
            9 => Tree::Open {
                rest: self.several(|it| (it.text(), 1)),
            },
            10..14 => Tree::List(self.several(|it| it.tree(depth - 1))),
            14..18 => Tree::ByNumber(self.several(|it| (it.0.i32(..), it.tree(depth - 1)))),
            _ => Tree::ByPair(self.several(|it| ((1, it.text()), it.tree(depth - 1)))),
        }
    }
}

#[test]
fn random_value_has_no_unread_field_until_one_is_added() {
    let note = format!(r#""note":"{MARK}""#);
    let mut edited = 0;
    for seed in 0..500 {
        let mut trees = Trees(fastrand::Rng::with_seed(seed));
        let text = stored(&trees.tree(3));
        assert_eq!(unread_in::<Tree>(&text), None, "seed {seed}: {text}");
        assert_eq!(renamed_field::<Tree>(&text), None, "seed {seed}: {text}");

        let ron = ron_text(&text).unwrap();
        let wrap = |inner: &str| match ron {
            Some(_) => wrap_ron(inner).unwrap().get().to_owned(),
            None => inner.to_owned(),
        };
        let mut aliased = ron.as_ref().unwrap_or(&text).replace(r#""cents":"#, r#""amount":"#);
        assert_eq!(unread_in::<Tree>(&wrap(&aliased)), None, "seed {seed}: {aliased}");

        let places = Vec::from_iter(aliased.match_indices(&note).map(|(place, _)| place));
        if let Some(place) = trees.0.choice(places) {
            aliased.insert_str(place, r#""added":0,"#);
            let unread = unread_in::<Tree>(&wrap(&aliased));
            assert_eq!(unread.as_deref(), Some("added"), "seed {seed}: {aliased}");
            edited += 1;
        }
    }
    assert!(edited > 200, "{edited}");
}

#[test]
fn field_is_read_if_its_type_panics_without_it() {
    #[derive(Serialize, Deserialize)]
    #[serde(from = "serde_json::Value")]
    struct Price {
        euros: u64,
    }
    impl From<serde_json::Value> for Price {
        fn from(json: serde_json::Value) -> Self {
            let euros = json["cents"].as_u64().unwrap() / 100;
            Self { euros }
        }
    }

    assert_unread::<Price>(&json!({"cents": 500}), None);
    assert_unread::<Price>(&json!({"cents": 500, "note": "a"}), Some("note"));
    assert_eq!(renamed_field::<Price>(r#"{"cents":500}"#), None);
}
