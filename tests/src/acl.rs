//! The Redis permissions that the guide lists.

const GUIDE: &str = include_str!("../../lock-runtime/src/guide/redis.md");

/// Returns the rules of the guide's smallest user, and those in the row of its table that begins
/// with `row`.
pub fn acl_rules(row: &str) -> Vec<&'static str> {
    let (_, rest) = GUIDE.split_once("ACL SETUSER locker ").unwrap();
    let (smallest, rest) = rest.split_once("```").unwrap();
    let row = rest.lines().find(|line| line.starts_with(row)).unwrap();
    let (_, more) = row.rsplit_once(" | `").unwrap();
    let (more, _) = more.split_once('`').unwrap();
    smallest.split_whitespace().chain(more.split_whitespace()).collect()
}
