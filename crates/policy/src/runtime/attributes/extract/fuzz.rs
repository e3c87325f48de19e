//! The fuzz target for the attribute extractors.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

use super::{Indeterminate, ValueSink, Visibility, case, host, pairs, token};

type Parser = fn(&[u8], &[u8], &mut Vec<u8>, ValueSink<'_>) -> Result<(), Indeterminate>;

/// Returns the values of `name` that all servers see.
fn collect_values(parser: Parser, text: &[u8], name: &str) -> Result<Vec<Vec<u8>>, Indeterminate> {
    let mut values = Vec::new();
    parser(text, name.as_bytes(), &mut Vec::new(), &mut |value, visibility| {
        values.extend(
            (visibility == Visibility::AllServers || visibility == Visibility::ListEntry)
                .then(|| value.to_vec()),
        );
        Ok(())
    })?;
    Ok(values)
}

/// Checks the invariants of the query, cookie, host and token parsers on arbitrary input.
pub fn extractors(input: &[u8]) {
    let (mut once, mut twice) = (Vec::new(), Vec::new());
    case::fold(input, &mut once);
    case::fold(&once, &mut twice);
    assert_eq!(once, twice);

    let (mut once, mut twice) = (Vec::new(), Vec::new());
    if host::normalize(input, &mut once).is_ok() {
        assert_eq!(host::normalize(&once.to_ascii_uppercase(), &mut twice), Ok(()));
        assert_eq!(once, twice);
    }

    let escaped: Vec<u8> =
        input.iter().flat_map(|byte| format!("%{byte:02x}").into_bytes()).collect();
    for (parser, separator) in
        [(pairs::find_in_query as Parser, b"&"), (pairs::find_in_cookies, b";")]
    {
        assert_eq!(
            collect_values(parser, &[&b"k="[..], &escaped].concat(), "k"),
            Ok(vec![input.to_vec()])
        );
        // No input before or after a value can hide it.
        for parts in [[input, separator, b"k=v"], [b"k=v", separator, input]] {
            let found = collect_values(parser, &parts.concat(), "k");
            assert!(found.is_err() || found.is_ok_and(|all| all.contains(&b"v".to_vec())));
        }
    }
    let _ = collect_values(pairs::find_in_target, input, "k");

    bearer(input);
    let _ = collect_values(token::find_claim, input, "a.b");
    let header = format!("Bearer e30.{}.c2ln", URL_SAFE_NO_PAD.encode(input));
    let Ok(payload) = serde_json::from_slice::<Value>(input) else {
        return drop(collect_values(token::find_claim, header.as_bytes(), "a.b"));
    };
    for (name, claim) in [("sub", &payload["sub"]), ("a.b", &payload["a"]["b"])] {
        if let (Ok(found), Value::String(claim)) =
            (collect_values(token::find_claim, header.as_bytes(), name), claim)
        {
            assert!(found.contains(&claim.as_bytes().to_vec()));
        }
    }
}

/// Checks that a token is a single word, and that surrounding input cannot turn it into a different
/// token.
fn bearer(input: &[u8]) {
    if let Ok(Some(token)) = token::find_bearer(input) {
        assert!(!token.is_empty() && token.iter().all(u8::is_ascii_graphic));
        assert_eq!(token::strip_scheme(token), Ok(token));
        assert_eq!(token::find_bearer(&[b"bEARER \t", token].concat()), Ok(Some(token)));
    }
    for parts in
        [[input, b",", b"Bearer k"], [b"Bearer k", b" ", input], [b"Bearer k", b",", input]]
    {
        assert!(matches!(token::find_bearer(&parts.concat()), Ok(Some(b"k")) | Err(_)));
    }
}
