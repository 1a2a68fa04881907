//! Parses the durations of the command line, such as `30s` or `1h 30m`.

use std::time::Duration;

pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text)
        .map_err(|error| format!("{error}; write a time such as `30s`, `5m` or `1h 30m`"))?;
    // humantime reads `M` as months, so a lock that was meant for minutes would outlast any crash.
    if text
        .split(|letter: char| !letter.is_alphabetic())
        .any(|unit| unit == "M")
    {
        return Err("`M` is ambiguous; write `m` for minutes, or `months`".to_owned());
    }
    Ok(duration)
}
