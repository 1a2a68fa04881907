//! Records spans and events for tests.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

/// A subscriber that records all spans and events. Its clones share the record.
#[derive(Clone, Debug)]
pub struct Traces(Arc<Kept>);

impl Default for Traces {
    fn default() -> Self {
        // Keep a second subscriber alive. With only one, tracing could cache an event as disabled if
        // a thread without a subscriber reaches it first.
        static SECOND: OnceLock<Dispatch> = OnceLock::new();
        SECOND.get_or_init(|| Dispatch::new(NoSubscriber::new()));
        Self(Arc::default())
    }
}

#[derive(Debug, Default)]
struct Kept {
    filter: Option<fn(&Metadata<'_>) -> bool>,
    spans: Mutex<BTreeMap<u64, Traced>>,
    events: Mutex<Vec<Traced>>,
}

/// A span or an event.
#[derive(Clone, Debug)]
pub struct Traced {
    /// A span's name.
    pub name: &'static str,
    /// Its level.
    pub level: Level,
    /// Its fields.
    pub fields: Fields,
    /// For an event, the spans that were entered at that time, the outermost first.
    pub spans: Vec<(&'static str, Fields)>,
}

/// The fields of a span or an event, as text. A field that was recorded twice appears twice. Each
/// is displayed as `name=value`, followed by a space.
#[derive(Clone, Debug, Default)]
pub struct Fields(Vec<(&'static str, String)>);

thread_local! {
    /// The spans that this thread is in.
    static ENTERED: RefCell<Vec<u64>> = const { RefCell::new(Vec::new()) };
}

impl Traces {
    /// Installs the global subscriber on the first call. It must be global, because the library has
    /// its own threads. Tests recognize their own traces by keys and ports.
    pub fn of_process() -> &'static Traces {
        static TRACES: OnceLock<Traces> = OnceLock::new();
        TRACES.get_or_init(|| {
            let traces = Traces::default();
            tracing::subscriber::set_global_default(traces.clone()).unwrap();
            traces
        })
    }

    /// Returns a subscriber that records only what `filter` admits.
    pub fn with_filter(filter: fn(&Metadata<'_>) -> bool) -> Traces {
        let mut traces = Traces::default();
        Arc::get_mut(&mut traces.0).unwrap().filter = Some(filter);
        traces
    }

    /// Returns the matching spans.
    pub fn spans(&self, is_wanted: impl Fn(&Traced) -> bool) -> Vec<Traced> {
        let spans = self.0.spans.lock().unwrap();
        spans.values().filter(|span| is_wanted(span)).cloned().collect()
    }

    /// Returns the warnings that contain `text`.
    pub fn warnings(&self, text: &str) -> Vec<Traced> {
        self.events(|event| event.is_warning() && event.fields.say(text))
    }

    /// Returns the matching events.
    pub fn events(&self, is_wanted: impl Fn(&Traced) -> bool) -> Vec<Traced> {
        let events = self.0.events.lock().unwrap();
        events.iter().filter(|event| is_wanted(event)).cloned().collect()
    }
}

impl Traced {
    /// Whether it is a warning or an error.
    pub fn is_warning(&self) -> bool {
        self.level <= Level::WARN
    }

    /// The values of a field in this event and in the spans around it, as a log line shows them.
    pub fn shown(&self, name: &str) -> Vec<&str> {
        let all = self.spans.iter().map(|(_, fields)| fields).chain([&self.fields]);
        all.map(|fields| fields.get(name))
            .filter(|value| !value.is_empty())
            .collect()
    }

    fn new(metadata: &Metadata<'_>, record: impl FnOnce(&mut Fields)) -> Traced {
        let mut fields = Fields::default();
        record(&mut fields);
        Traced {
            name: metadata.name(),
            level: *metadata.level(),
            fields,
            spans: Vec::new(),
        }
    }
}

impl Fields {
    /// The field's last value, or an empty string.
    pub fn get(&self, name: &str) -> &str {
        let values = self.0.iter().rev();
        values
            .filter(|(field, _)| *field == name)
            .map(|(_, value)| value.as_str())
            .next()
            .unwrap_or_default()
    }

    /// Whether any value contains this text.
    pub fn say(&self, text: &str) -> bool {
        self.0.iter().any(|(_, value)| value.contains(text))
    }
}

impl fmt::Display for Fields {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(name, value)| write!(f, "{name}={value} "))
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.push((field.name(), format!("{value:?}")));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.push((field.name(), value.to_owned()));
    }
}

impl Subscriber for Traces {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.0.filter.is_none_or(|admits| admits(metadata))
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        static IDS: AtomicU64 = AtomicU64::new(1);
        let id = IDS.fetch_add(1, Ordering::Relaxed);
        let traced = Traced::new(span.metadata(), |fields| span.record(fields));
        self.0.spans.lock().unwrap().insert(id, traced);
        Id::from_u64(id)
    }

    fn record(&self, span: &Id, values: &Record<'_>) {
        if let Some(span) = self.0.spans.lock().unwrap().get_mut(&span.into_u64()) {
            values.record(&mut span.fields);
        }
    }

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut traced = Traced::new(event.metadata(), |fields| event.record(fields));
        let all = self.0.spans.lock().unwrap();
        traced.spans = ENTERED.with_borrow(|entered| {
            let spans = entered.iter().filter_map(|id| all.get(id));
            spans.map(|span| (span.name, span.fields.clone())).collect()
        });
        drop(all);
        self.0.events.lock().unwrap().push(traced);
    }

    fn enter(&self, span: &Id) {
        ENTERED.with_borrow_mut(|entered| entered.push(span.into_u64()));
    }

    fn exit(&self, span: &Id) {
        ENTERED.with_borrow_mut(|entered| {
            if let Some(index) = entered.iter().rposition(|id| *id == span.into_u64()) {
                entered.remove(index);
            }
        });
    }
}
