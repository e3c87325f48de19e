//! What is true of the parsers of this folder, whatever the input.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

use super::{Found, Seen, Unclear, case, host, pairs, token};

type Parser = fn(&[u8], &[u8], &mut Vec<u8>, Found<'_>) -> Result<(), Unclear>;

/// The values of `name` that all servers see.
fn all(parser: Parser, text: &[u8], name: &str) -> Result<Vec<Vec<u8>>, Unclear> {
    let mut values = Vec::new();
    parser(text, name.as_bytes(), &mut Vec::new(), &mut |value, seen| {
        values.extend((seen != Seen::BySome).then(|| value.to_vec()));
        Ok(())
    })?;
    Ok(values)
}

/// Checks queries, cookies, hosts and tokens, from which a policy takes attributes.
pub fn carried(input: &[u8]) {
    let (mut once, mut twice) = (Vec::new(), Vec::new());
    case::fold(input, &mut once);
    case::fold(&once, &mut twice);
    assert_eq!(once, twice);

    let (mut once, mut twice) = (Vec::new(), Vec::new());
    if host::normalize(input, &mut once).is_ok() {
        assert_eq!(host::normalize(&once.to_ascii_uppercase(), &mut twice), Ok(()));
        assert_eq!(once, twice);
    }

    let escaped: Vec<u8> = input.iter().flat_map(|it| format!("%{it:02x}").into_bytes()).collect();
    for (parser, separator) in [(pairs::in_query as Parser, b"&"), (pairs::in_cookies, b";")] {
        assert_eq!(all(parser, &[&b"k="[..], &escaped].concat(), "k"), Ok(vec![input.to_vec()]));
        // Nothing before or after a value hides it.
        for parts in [[input, separator, b"k=v"], [b"k=v", separator, input]] {
            let found = all(parser, &parts.concat(), "k");
            assert!(found.is_err() || found.is_ok_and(|all| all.contains(&b"v".to_vec())));
        }
    }
    let _ = all(pairs::in_target, input, "k");

    bearer(input);
    let _ = all(token::claim, input, "a.b");
    let header = format!("Bearer e30.{}.c2ln", URL_SAFE_NO_PAD.encode(input));
    let Ok(payload) = serde_json::from_slice::<Value>(input) else {
        return drop(all(token::claim, header.as_bytes(), "a.b"));
    };
    for (name, claim) in [("sub", &payload["sub"]), ("a.b", &payload["a"]["b"])] {
        if let (Ok(found), Value::String(claim)) =
            (all(token::claim, header.as_bytes(), name), claim)
        {
            assert!(found.contains(&claim.as_bytes().to_vec()));
        }
    }
}

/// A token is one word of its header, and nothing around a token makes another of it.
fn bearer(input: &[u8]) {
    if let Ok(Some(token)) = token::whole(input) {
        assert!(!token.is_empty() && token.iter().all(u8::is_ascii_graphic));
        assert_eq!(token::without_scheme(token), Ok(token));
        assert_eq!(token::whole(&[b"bEARER \t", token].concat()), Ok(Some(token)));
    }
    for parts in
        [[input, b",", b"Bearer k"], [b"Bearer k", b" ", input], [b"Bearer k", b",", input]]
    {
        assert!(matches!(token::whole(&parts.concat()), Ok(Some(b"k")) | Err(_)));
    }
}
