//! Each request that the PostgreSQL client can send has a sample, which pins its reply.
//!
//! The types of the requests are private, so these tests read their source.

use lock_runtime::postgres::SCHEMA;

use crate::postgres::REQUESTS;

const SOURCES: [&str; 2] = [
    include_str!("../../lock-runtime/src/backend/postgres/client/requests.rs"),
    include_str!("../../lock-runtime/src/backend/postgres/jobs/requests.rs"),
];

const ADVICE: &str = "add a line to samples/postgres_requests.txt for each of these";

#[test]
fn each_request_and_each_of_its_fields_has_sample() {
    let wanted: Vec<_> = SOURCES.into_iter().flat_map(texts_of_requests).collect();
    for known in [[r#""do":"sign_off""#, r#""worker_id":"#], ["", r#""listener":"#]] {
        assert!(wanted.iter().any(|texts| *texts == known), "{known:?} was not found");
    }
    let missing: Vec<_> = wanted.iter().filter(|texts| !has_sample(*texts)).collect();
    assert!(missing.is_empty(), "{ADVICE}: {missing:#?}");
}

#[test]
fn each_procedure_of_a_call_has_sample() {
    let mut names: Vec<_> = SCHEMA
        .split("PROCEDURE distributed_lock.")
        .skip(1)
        .map(|rest| rest.split_once('(').unwrap().0)
        .collect();
    assert!(names.contains(&"tie"), "{names:?}");
    // The first runs each batch of the samples, and the second is a part of the installation.
    names.retain(|name| !["run", "record_version"].contains(name));
    names.retain(|name| !has_sample(&[format!("CALL distributed_lock.{name}(")]));
    assert!(names.is_empty(), "{ADVICE}: {names:?}");
}

/// Returns true if one request, without its reply, contains all of `texts`.
fn has_sample(texts: &[String]) -> bool {
    REQUESTS
        .items()
        .any(|item| texts.iter().all(|text| item[0].contains(text)))
}

/// Returns the JSON of a request's name and of a field's, for each variant and each field of the
/// types that derive `Serialize`. A variant has no field's name, and a struct no request's.
fn texts_of_requests(source: &str) -> Vec<[String; 2]> {
    let mut texts = Vec::new();
    for rest in source.split("#[derive(Serialize)]\n").skip(1) {
        let (item, _) = rest.split_once("\n}").unwrap();
        let (_, body) = item.split_once("{\n").unwrap();
        let mut request = String::new();
        let mut is_flattened = false;
        for line in body.lines().map(str::trim) {
            if line.starts_with(char::is_uppercase) {
                request = format!(r#""do":"{}""#, snake_case(line));
                texts.push([request.clone(), String::new()]);
            } else if let Some(field) = field_name(line)
                && !is_flattened
            {
                texts.push([request.clone(), format!(r#""{field}":"#)]);
            }
            is_flattened = line == "#[serde(flatten)]";
        }
    }
    texts
}

fn field_name(line: &str) -> Option<&str> {
    if line.starts_with(['/', '#']) {
        return None;
    }
    let (visibility_and_name, _) = line.split_once(": ")?;
    visibility_and_name.split(' ').next_back()
}

/// Converts the word with which `line` begins.
fn snake_case(line: &str) -> String {
    let mut name = String::new();
    for letter in line.chars().take_while(char::is_ascii_alphanumeric) {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}
