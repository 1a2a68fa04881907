//! Formats a server's replies as lines, and masks the parts that vary between runs.

use std::collections::{BTreeMap, BTreeSet};

use super::{Compare, Target};

/// A reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Read {
    /// `+…` or `-…`.
    Line(String),
    Int(i64),
    Text(Vec<u8>),
    Nil,
    Array(Vec<Read>),
}

/// Numbers from here up to `MIN_FENCE` are taken for Unix timestamps in milliseconds.
const MIN_TIME: i64 = 1_000_000_000_000;
/// Numbers above this are taken for fencing tokens.
const MIN_FENCE: i64 = 100_000_000_000_000;
/// How far a remaining ttl may be below the expected value, in milliseconds.
const MAX_DELAY: i64 = 120_000;

#[derive(Default)]
pub(super) struct Transcript {
    lines: Vec<String>,
    /// The bytes of incomplete replies, by connection.
    unread: BTreeMap<usize, Vec<u8>>,
    /// The fencing tokens of all replies.
    fences: BTreeSet<i64>,
}

impl Transcript {
    /// Reads the next reply of a connection.
    pub(super) fn read(&mut self, target: &mut dyn Target, connection: usize) -> Read {
        let buffer = self.unread.entry(connection).or_default();
        loop {
            let mut position = 0;
            if let Some(reply) = parse(buffer, &mut position) {
                buffer.drain(..position);
                return reply;
            }
            buffer.extend(target.receive(connection));
        }
    }

    pub(super) fn add(&mut self, command: &[Vec<u8>], reply: &Read, compared: Compare) {
        let first_lines = command
            .iter()
            .filter_map(|word| word.split(|byte| *byte == b'\n').next());
        let words: Vec<_> = first_lines.map(String::from_utf8_lossy).collect();
        let reply = self.show(reply, compared);
        self.lines.push(format!("{} -> {reply}", words.join(" ")));
    }

    /// Returns the lines, with each fencing token replaced by its rank.
    pub(super) fn lines(self) -> Vec<String> {
        let fences = self.fences;
        let replace = |mut line: String| {
            for (position, fence) in fences.iter().enumerate() {
                line = line.replace(&fence.to_string(), &format!("fence {position}"));
            }
            line
        };
        self.lines.into_iter().map(replace).collect()
    }

    fn show(&mut self, reply: &Read, compared: Compare) -> String {
        match (reply, compared) {
            (Read::Line(line), _) => without_version(line),
            // A negative ttl means that the key is missing or never expires, so it must match exactly.
            (Read::Int(number), Compare::About(most)) if ((most - MAX_DELAY).max(0)..=most).contains(number) => {
                format!("about {most}")
            }
            (Read::Int(number), _) => self.show_number(*number, compared),
            (Read::Text(_), Compare::Shape) => "a text".to_owned(),
            (Read::Text(text), Compare::WithoutTimes) => {
                let text = String::from_utf8_lossy(text);
                let is_time = |word: &str| {
                    word.parse()
                        .is_ok_and(|number: i64| (MIN_TIME..MIN_FENCE).contains(&number))
                };
                let words = text
                    .split([' ', '\n'])
                    .map(|word| if is_time(word) { "…" } else { word });
                format!("\"{}\"", words.collect::<Vec<_>>().join(" "))
            }
            (Read::Text(text), Compare::Fields(names)) => {
                let text = String::from_utf8_lossy(text);
                let fields = text.split("\r\n").filter_map(|line| line.split_once(':'));
                show_fields(&fields.collect(), names)
            }
            (Read::Text(text), _) => {
                let text = String::from_utf8_lossy(text);
                // A fencing token is either the whole string or its first word.
                let (first, rest) = text.split_at(text.find(' ').unwrap_or(text.len()));
                match fence(first) {
                    Some(fence) if !matches!(compared, Compare::Exact) => {
                        format!("\"{}{rest}\"", self.show_number(fence, compared))
                    }
                    _ => format!("\"{text}\""),
                }
            }
            (Read::Nil, _) => "nothing".to_owned(),
            (Read::Array(parts), Compare::Fields(names)) => {
                let parts: Vec<_> = parts.iter().map(plain).collect();
                let fields = parts
                    .chunks(2)
                    .filter_map(|field| Some((&**field.first()?, &**field.get(1)?)));
                show_fields(&fields.collect(), names)
            }
            (Read::Array(parts), _) => {
                let mut parts: Vec<_> = parts.iter().map(|part| self.show(part, compared)).collect();
                if matches!(compared, Compare::AnyOrder) {
                    parts.sort_unstable();
                }
                format!("[{}]", parts.join(", "))
            }
        }
    }

    fn show_number(&mut self, number: i64, compared: Compare) -> String {
        if number > MIN_FENCE && !matches!(compared, Compare::Exact) {
            self.fences.insert(number);
        }
        number.to_string()
    }
}

/// Parses a fencing token, given as a number or as a stream id.
fn fence(word: &str) -> Option<i64> {
    let fence = match word.split_once('-') {
        Some((ms, number)) => ms.parse::<i64>().ok()?.checked_mul(1_000)? + number.parse::<i64>().ok()?,
        None => word.parse().ok()?,
    };
    (fence > MIN_FENCE).then_some(fence)
}

/// An error without the parts that depend on the version or on the line of the script.
fn without_version(line: &str) -> String {
    // From version 7, the position in the script comes after the error. Valkey 9.1 leaves out the
    // script's hash there.
    if let Some((error, _)) = line.split_once(" script: ") {
        return format!("{error} in a script");
    }
    // Before version 7, the position in the script comes before the error.
    let parts = line.split("@user_script:");
    let parts = parts.map(|part| part.trim_start_matches(|letter: char| letter == ' ' || letter.is_ascii_digit()));
    let line = parts.collect::<Vec<_>>().join("@user_script:");
    // Valkey 9.1 omits "Please use EVAL."
    line.replace("No matching script. Please use EVAL.", "No matching script.")
}

fn plain(part: &Read) -> String {
    match part {
        Read::Text(text) => String::from_utf8_lossy(text).into_owned(),
        Read::Int(number) => number.to_string(),
        other => format!("{other:?}"),
    }
}

fn show_fields(fields: &BTreeMap<&str, &str>, names: &[&str]) -> String {
    let show = |name: &&str| match (*name, fields.get(name)) {
        (name, None) => format!("{name} is missing"),
        ("run_id", Some(id)) => format!("run_id of {}", id.len()),
        // The uptime of a real server varies, so check only that it is a number.
        ("uptime_in_seconds", Some(seconds)) => format!("uptime is a number: {}", seconds.parse::<u32>().is_ok()),
        (name, Some(value)) => format!("{name} {value}"),
    };
    names.iter().map(show).collect::<Vec<_>>().join(", ")
}

/// Parses the reply at `position` and advances past it. Returns `None` if it is incomplete.
fn parse(buffer: &[u8], position: &mut usize) -> Option<Read> {
    let rest = buffer.get(*position..)?;
    let end = rest.windows(2).position(|pair| pair == b"\r\n")?;
    let line = String::from_utf8_lossy(&rest[..end]).into_owned();
    *position += end + 2;
    let number = line.get(1..).and_then(|digits| digits.parse::<i64>().ok());
    match (line.as_bytes().first(), number) {
        (Some(b':'), Some(number)) => Some(Read::Int(number)),
        (Some(b'$' | b'*'), Some(-1)) => Some(Read::Nil),
        (Some(b'$'), Some(length)) => {
            let length = usize::try_from(length).ok()?;
            let text = buffer.get(*position..*position + length)?.to_vec();
            *position += length + 2;
            (*position <= buffer.len()).then_some(Read::Text(text))
        }
        (Some(b'*'), Some(count)) => (0..count)
            .map(|_| parse(buffer, position))
            .collect::<Option<_>>()
            .map(Read::Array),
        _ => Some(Read::Line(line)),
    }
}
