//! The web console, at `/` of the admin port. See `docs/operating/console.md`.
//!
//! The browser loads a static shell. Every two seconds, `console.js` fetches the page as an HTML
//! fragment from `POST /v1/console` and patches what has changed. Forms post to the same endpoints
//! as the CLI, so the console has no permissions of its own, and no cookie that another site could
//! abuse.

mod overview;

mod decisions;

mod limits;
mod policy_coverage;

mod subject;

mod counter;

mod presence;
mod search;
mod suggestions;

mod verdict;

mod account;
mod amounts;
mod credits;

mod history;

mod redis;

mod policy;

mod cluster;

mod components;

mod charts;

use hyper::StatusCode;
use maud::{DOCTYPE, Html, html};
use serde::Deserialize;
use tollkeeper_frontends::http::json::excerpt;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResponse, HttpResult, respond};
use tollkeeper_policy::{Permissions, printable, printable_lines};
use tollkeeper_service::observe::activity::Lookback;

use super::AdminPort;
use super::bodies::{TopQuery, TopReport};
use super::input::{deserialize, invalid_request};

pub use charts::{Bar, bar_chart};
pub use components::{render_message, stat_tile};
pub(super) use policy::compare;

/// The console's stylesheet.
pub const STYLE: &str = include_str!("console.css");

/// The Content-Security-Policy, which forbids inline scripts and styles, other origins and framing.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; \
                              connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A toll barrier.
const ICON: &str = "data:image/svg+xml,<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 24 24'>\
                    <rect width='24' height='24' rx='6' fill='%230f766e'/>\
                    <path d='M4 7h16v6H4zM6 13h2v6H6zM16 13h2v6h-2z' fill='white'/>\
                    <path d='m6 12 2-4h2l-2 4zm4 0 2-4h2l-2 4zm4 0 2-4h2l-2 4z' fill='%230f766e'/></svg>";

/// The parameters of a page, from the URL fragment or a form.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Query {
    page: String,
    span: Lookback,
    /// How far the overview looks back.
    period: String,
    limit: String,
    filter: String,
    api: String,
    /// The search text: a name, a hash, or attributes such as `team=red tier=pro`.
    who: String,
    tier: String,
    /// The method and path, or the class, to explain.
    request: String,
}

struct PageRequest<'a> {
    port: &'a AdminPort,
    http: &'a HttpRequest,
    query: Query,
}

type PageResult = Result<Html, HttpError>;

impl PageRequest<'_> {
    async fn top(&self) -> Result<TopReport, HttpError> {
        let Query { span, limit, filter, .. } = &self.query;
        let query = TopQuery { span: *span, limit: limit.clone(), filter: filter.clone() };
        TopReport::new(self.port, self.http, &query).await
    }

    fn has_permissions(&self, permissions: Permissions) -> bool {
        self.http.access.has_permission(permissions)
    }
}

/// Renders the HTML fragment that the query names.
pub(super) async fn page(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let page_request = PageRequest { port, http: &request, query: deserialize(&request)? };
    let page = match &*page_request.query.page {
        "overview" => overview::page(&page_request, &page_request.top().await?).await?,
        "limits" => limits::page(&page_request, &page_request.top().await?).await?,
        "subject" => subject::page(&page_request).await?,
        "suggestions" => suggestions::list(&page_request).await?,
        "keys" => account::show_keys(&page_request).await?,
        "policy" => return policy::page(&page_request).await,
        "explain" => policy::explain(&page_request)?,
        "cluster" => cluster::page(&page_request, &page_request.top().await?),
        other => return Err(invalid_request(format!("unknown page `{}`", excerpt(other)))),
    };
    Ok(respond_html(page))
}

/// Serves the static shell, which contains no data.
pub(super) async fn index_page(_: &AdminPort, _: HttpRequest) -> HttpResult {
    Ok(respond_html(html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "Tollkeeper" }
                link rel="icon" href=(ICON);
                link rel="stylesheet" href="console.css";
                script type="module" src="console.js" {}
            }
            body {
                header .top {
                    a .brand href="#overview" { img src=(ICON) alt=""; "Tollkeeper" }
                    nav aria-label="Pages" {
                        @for page in ["Overview", "Limits", "Subject", "Policy", "Cluster"] {
                            a href={ "#" (page.to_lowercase()) } { (page) }
                        }
                    }
                    form role="search" data-go="subject" {
                        input #search type="search" name="who" aria-label="Find a subject"
                            placeholder="Find a subject" autocomplete="off" autocapitalize="off";
                        kbd aria-hidden="true" { "/" }
                        div .suggestions aria-live="polite" {}
                    }
                    button #account .quiet { "Sign in" }
                }
                p #failure .notice.bad role="alert" hidden {}
                main tabindex="-1" {
                    noscript { "The console requires JavaScript. In a terminal, use `tollkeeper \
                        top`." }
                }
                p #toast role="status" {}
                dialog aria-labelledby="sign-in" {
                    form .stack {
                        h2 #sign-in { "Sign in" }
                        p .muted {
                            (components::render_message("Viewing requires the `peek` permission, \
                                and making changes requires `admin`. The token is stored until \
                                you close this tab."))
                        }
                        label { "Token" input type="password" name="token" required; }
                        div .row {
                            button { "Sign in" } button #cancel .quiet type="button" { "Cancel" }
                        }
                    }
                }
            }
        }
    }))
}

pub(super) async fn style(_: &AdminPort, _: HttpRequest) -> HttpResult {
    Ok(respond(StatusCode::OK, "text/css; charset=utf-8", STYLE))
}

pub(super) async fn script(_: &AdminPort, _: HttpRequest) -> HttpResult {
    Ok(respond(StatusCode::OK, "text/javascript; charset=utf-8", include_str!("console.js")))
}

/// Escapes characters that could hide or reorder text. Only `<pre>` elements keep their line
/// breaks. JSON in form attributes keeps its value, so forms still name the same subject.
fn printable_html(html: &str) -> String {
    // Every `<` starts a tag, because text has it escaped as `&lt;`.
    let mut parts = html.split("<pre");
    let mut out = printable(parts.next().unwrap_or_default()).into_owned();
    for part in parts {
        let (lines, rest) = part.split_at(part.find("</pre>").unwrap_or(0));
        out.extend(["<pre", &printable_lines(lines), &printable(rest)]);
    }
    out
}

fn respond_html(markup: Html) -> HttpResponse {
    let mut response =
        respond(StatusCode::OK, "text/html; charset=utf-8", printable_html(&markup.into_string()));
    response.headers.push("content-security-policy", CONTENT_POLICY);
    response
}
