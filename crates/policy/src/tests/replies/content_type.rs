//! Tests of a denial's content type, and of how attributes are escaped in its body.

use crate::maxima::TEXT_BYTES_MAX;
use crate::{Identities, RenderedReply, Request};

use super::{Caller, policy};

/// The type and the body of a denial. No header may repeat the type.
fn denial(lines: &str, value: &str) -> [String; 2] {
    let policy = policy(&format!("limit.a.fixed = '1/day'\n{lines}"));
    let mut caller = Caller { value, ..Caller::new(&policy) };
    let reply = caller.check(2);

    assert_eq!(caller.header(&reply, "content-type"), None);
    [reply.rendered.content_type(), reply.rendered.body()].map(|text| text.unwrap().to_owned())
}

#[test]
fn the_policys_type_replaces_the_default_if_it_has_a_value() {
    for (lines, expected) in [
        ("headers.denied.Content-Type = 'a/b'", "a/b"),
        ("headers.always.CONTENT-TYPE = 'a/b'", "a/b"),
        ("headers = { always.Content-Type = 'a/b', denied.content-type = 'c/d' }", "c/d"),
        ("headers.denied.Content-Type = '{text.type}'\ntext.type.a = 'a/b'", "a/b"),
        ("headers.denied.Content-Type = 'a/b; wait={retry_after}'", "application/json"),
        ("headers.denied.Content-Type = ''", "application/json"),
    ] {
        assert_eq!(denial(&format!("denied.body = '[]'\n{lines}"), "a"), [expected, "[]"]);
    }
}

#[test]
fn an_attribute_stays_text_in_each_type() {
    const MARKUP: &str = "&lt;é&gt;&amp;&quot;&#39;";
    for (body_type, content_type, expected) in [
        ("text", "Text/HTML ; charset=utf-8", MARKUP),
        ("text", "application/problem+xml", MARKUP),
        ("text", "text/plain;a=b, text/html", MARKUP),
        ("text", "html", MARKUP),
        ("text", "TEXT/plain; charset=utf-8", r#"<é>&"'"#),
        ("text", "application/problem+json", r#"<é>&\"'"#),
        ("json", "application/problem+json", r#"<é>&\"'"#),
        ("json", "text/html", r"\u003cé\u003e\u0026\u0022\u0027"),
    ] {
        let lines = format!(
            r#"headers.denied.Content-Type = '{content_type}'
            text.who = '{{attr.user}}'
            denied = {{ type = '{body_type}', body = '"<p>{{attr.user}} {{text.who}}"' }}"#
        );
        let body = format!("\"<p>{expected} {expected}\"");
        assert_eq!(denial(&lines, r#"<é>&"'"#), [content_type, &body]);
    }
}

#[test]
fn a_long_attribute_cuts_no_tag_of_a_text() {
    let lines = r#"headers.denied.Content-Type = 'text/html'
        text.link = '<a title="{attr.user}">'
        denied = { type = 'text', body = '{text.link}' }"#;
    let [_, body] = denial(lines, &"\"".repeat(TEXT_BYTES_MAX));

    let kept = "&quot;".repeat(TEXT_BYTES_MAX - r#"<a title="">"#.len());
    assert_eq!(body, format!("<a title=\"{kept}\">"));
}

#[test]
fn a_denial_without_a_body_has_the_type_but_an_error_does_not() {
    let policy = policy("limit.a.fixed = '1/day'\nheaders.denied.Content-Type = 'text/html'");
    let mut caller = Caller::new(&policy);
    let reply = caller.check(2);
    assert_eq!(caller.header(&reply, "content-type"), Some("text/html"));
    assert_eq!(reply.rendered.content_type(), None);

    let mut rendered = RenderedReply::default();
    let request = Request { values: &[], costs: &[] };
    caller.handle.render_bad_request(&request, &Identities::default(), &mut rendered);
    assert_eq!(
        caller.handle.headers(&rendered).collect::<Vec<_>>(),
        [("Cache-Control", "no-store")]
    );
}
