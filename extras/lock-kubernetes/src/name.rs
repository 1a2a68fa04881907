//! Maps keys to the names of Leases.

const MAX_NAME_LENGTH: usize = 253;
const MAX_STEM_LENGTH: usize = 40;
/// The number of hexadecimal digits of the hash in a name. A collision only makes two keys share a
/// lock, so mutual exclusion still holds.
const NAME_HASH_LENGTH: usize = 20;

/// Returns the name of the Lease for `key`. Use it in the `resourceNames` of an RBAC Role. `key`
/// must include the manager's namespace.
///
/// A key that is a valid Lease name is used as is, so that other clients find the Lease. Any other
/// key becomes a readable prefix and a hash.
///
/// ```
/// use lock_kubernetes::lease_name;
///
/// assert_eq!(lease_name("my-controller"), "my-controller");
/// assert_eq!(lease_name("lock:order:42"), "lock-order-42.ad3ab9f103135c325fd4");
/// ```
#[must_use]
pub fn lease_name(key: &str) -> String {
    // Also hash a key that looks like a hashed name. Otherwise two keys could share a Lease.
    let is_hash = |label: &str| label.len() == NAME_HASH_LENGTH && label.bytes().all(|byte| byte.is_ascii_hexdigit());
    let looks_hashed = key.rsplit_once('.').is_some_and(|(_, last)| is_hash(last));
    if key.len() <= MAX_NAME_LENGTH && key.split('.').all(is_label) && !looks_hashed {
        return key.to_owned();
    }
    let words = key.split(|character: char| !character.is_ascii_alphanumeric());
    let mut stem = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
    stem.truncate(MAX_STEM_LENGTH);
    let stem = Some(stem.trim_end_matches('-')).filter(|stem| !stem.is_empty());
    let stem = stem.unwrap_or("key").to_ascii_lowercase();
    format!("{stem}.{}", hash(key, NAME_HASH_LENGTH))
}

/// Returns true if `text` is a lowercase DNS label (RFC 1123), ignoring the length limit.
pub(crate) fn is_label(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    !text.is_empty() && text.bytes().all(is_allowed) && !text.starts_with('-') && !text.ends_with('-')
}

/// Returns the first `digits` hexadecimal digits of the SHA-256 of `text`.
pub(crate) fn hash(text: &str, digits: usize) -> String {
    let bytes = hmac_sha256::Hash::hash(text.as_bytes());
    bytes
        .iter()
        .take(digits / 2)
        .map(|byte| format!("{byte:02x}"))
        .collect()
}
