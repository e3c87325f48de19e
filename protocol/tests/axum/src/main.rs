//! The axum application for the client scenario tests. `clients/tests/README.md` specifies its
//! behaviour.

use std::convert::Infallible;
use std::env::var;
use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{Extension, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Response, StatusCode};
use axum::middleware::map_request;
use axum::response::IntoResponse;
use axum::routing::{any, post};
use axum_extra::extract::CookieJar;
use axum_extra::headers::HeaderMapExt;
use axum_extra::headers::authorization::{Authorization, Bearer};
use futures_util::stream;
use serde_json::{Map, Value, json};
use tokio::net::TcpListener;
use tokio::time::sleep;
use tollkeeper_protocol::client::tower::{Decided, Limiter};
use tollkeeper_protocol::client::{CheckArgs, ClientError};
use tollkeeper_protocol::reservation::Total;
use tollkeeper_protocol::status::WhenUnavailable;
use tollkeeper_protocol::{Code, Form, Retry};
use tower_http::catch_panic::CatchPanicLayer;

const DOT_MILLIS: u64 = 50;

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<(), Box<dyn Error>> {
    let limiter = limiter()?;
    let routes = Router::new().route("/show/{name}/all", post(show)).fallback(any(answer));
    let mut limited = routes.layer(limiter.clone());
    if var("APP_MOUNTS").is_ok_and(|mounts| mounts == "2") {
        limited = limited.layer(limiter.clone());
    }
    if var("APP_BODY").is_ok() {
        limited = limited.layer(map_request(keep_body));
    }
    let app = Router::new()
        .route("/-/call", post(call))
        // The limiter must see the whole path, although a nested router strips its prefix.
        .nest_service("/v1", limited.clone())
        .fallback_service(limited)
        .layer(CatchPanicLayer::new())
        .with_state(limiter);
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("listening {}", listener.local_addr()?.port());
    Ok(axum::serve(listener, app.into_make_service_with_connect_info::<SocketAddr>()).await?)
}

fn limiter() -> Result<Limiter, Box<dyn Error>> {
    let mut builder = Limiter::builder(var("APP_API")?)
        .servers(var("APP_SERVERS")?.split(','))
        .try_attributes(|request| match request.extensions.get::<Bytes>() {
            Some(body) => serde_json::from_slice(body).map(|all| texts(&all)),
            None => object(&request.headers, "x-attributes").map(|all| texts(&all)),
        })
        .on_denied(captcha)
        .try_costs(|request| object(&request.headers, "x-costs").map(|all| amounts(&all)));
    if let Ok(millis) = var("APP_TIMEOUT_MS") {
        builder = builder.timeout(Duration::from_millis(millis.parse()?));
    }
    if let Ok(token) = var("APP_TOKEN") {
        builder = builder.token(token);
    }
    if let Ok(file) = var("APP_TOKEN_FILE") {
        builder = builder.token_file(file);
    }
    if var("APP_PREFER_LEADER").as_deref() == Ok("0") {
        builder = builder.ignore_leader();
    }
    if let Ok(directory) = var("APP_CERTS") {
        builder = builder.certs(directory);
    }
    builder = match var("APP_WHEN_UNAVAILABLE").as_deref() {
        Ok("deny") => builder.when_unavailable(WhenUnavailable::Deny),
        Ok("allow") | Err(_) => builder,
        Ok(other) => return Err(format!("`{other}` is neither allow nor deny").into()),
    };
    Ok(builder.build()?)
}

/// The recipe in the documentation of the layer.
async fn keep_body(request: Request) -> Result<Request, StatusCode> {
    let (mut head, body) = request.into_parts();
    let body = to_bytes(body, 1 << 20).await.or(Err(StatusCode::PAYLOAD_TOO_LARGE))?;
    head.extensions.insert(body.clone());
    Ok(Request::from_parts(head, body.into()))
}

fn captcha(request: &Parts, decided: &Decided) -> Option<Response<Bytes>> {
    request.headers.get("x-captcha")?;
    Response::builder().status(418).body(format!("captcha {}", decided.binding()?).into()).ok()
}

async fn show(decided: Option<Extension<Decided>>, headers: HeaderMap, body: String) -> String {
    let decision =
        decided.map(|decided| json!([decided.account, decided.tier, decided.remaining()]));
    let (cookies, bearer) =
        (CookieJar::from_headers(&headers), headers.typed_get::<Authorization<Bearer>>());
    let session = cookies.get("sid").map(|cookie| cookie.value());
    let key = bearer.as_ref().map(|bearer| bearer.token());
    json!({"decision": decision, "session": session, "key": key, "body": body}).to_string()
}

fn object(headers: &HeaderMap, name: &str) -> serde_json::Result<Value> {
    headers.get(name).map_or(Ok(Value::Null), |text| serde_json::from_slice(text.as_bytes()))
}

fn texts(object: &Value) -> Vec<(String, Option<String>)> {
    let text = |value: &Value| match value {
        Value::Null => None,
        Value::String(text) => Some(text.clone()),
        other => Some(other.to_string()),
    };
    object
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, value)| (name.clone(), text(value)))
        .collect()
}

/// An amount that is no `u64` becomes one that is out of range too.
fn amounts(object: &Value) -> Vec<(String, u64)> {
    let present = object.as_object().into_iter().flatten().filter(|(_, units)| !units.is_null());
    present.map(|(meter, units)| (meter.clone(), units.as_u64().unwrap_or(u64::MAX))).collect()
}

async fn answer(headers: HeaderMap) -> impl IntoResponse {
    let number = |name: &str| headers.get(name)?.to_str().ok()?.parse::<u64>().ok();
    if let Some(millis) = number("x-hold-ms") {
        sleep(Duration::from_millis(millis)).await;
    }
    assert!(number("x-fail").is_none(), "the request asks for a failure");
    let status = number("x-status").and_then(|status| StatusCode::from_u16(status as u16).ok());
    let body = number("x-stream-ms").map_or(Body::from("ok"), |millis| {
        let dots = millis / DOT_MILLIS;
        Body::from_stream(stream::unfold(0, move |sent| async move {
            if (1..=dots).contains(&sent) {
                sleep(Duration::from_millis(DOT_MILLIS)).await;
            }
            let text = if sent < dots { "." } else { "ok" };
            (sent <= dots).then_some((Ok::<_, Infallible>(text), sent + 1))
        }))
    });
    (status.unwrap_or_default(), [("x-app", "1")], body)
}

async fn call(State(limiter): State<Limiter>, body: Bytes) -> impl IntoResponse {
    let call: Value = serde_json::from_slice(&body).unwrap_or_default();
    let mut args = CheckArgs::new().form(Form { numbers: true, rendered: false });
    for (name, value) in texts(&call["attributes"]) {
        if let Some(value) = value {
            args = args.value(name, value);
        }
    }
    for (meter, units) in amounts(&call["costs"]) {
        args = args.cost(meter, units);
    }
    if call["can_wait"] == true {
        args = args.can_wait();
    }
    let outcome = match call["op"].as_str() {
        Some("reserve") => reserve(&limiter, args, &call).await,
        Some("usage") => limiter.usage(args).await.map(|text| serde_json::from_str(&text).unwrap()),
        op => decide(&limiter, args, op).await,
    };
    let answer = outcome.unwrap_or_else(|error| {
        let is_refused = !error.is_unavailable()
            || error.is_untrusted()
            || matches!(&error, ClientError::Refused(error) if error.code == Code::BadAttribute);
        json!({"error": if is_refused { "refused" } else { "unavailable" }})
    });
    ([("content-type", "application/json")], answer.to_string())
}

async fn decide(
    limiter: &Limiter,
    args: CheckArgs,
    op: Option<&str>,
) -> Result<Value, ClientError> {
    let answer = match op {
        Some("peek") => limiter.peek(args).await?,
        _ => limiter.check(args).await?.0,
    };
    let description = limiter.description().expect("a server has answered");
    let name = |index: u16| description.limits[usize::from(index)].name.clone();
    let limits = answer.numbers.iter().flat_map(|numbers| &numbers.limits);
    let remaining: Map<_, _> =
        limits.map(|limit| (name(limit.index), json!(limit.remaining))).collect();
    let retry_nanos = match answer.retry {
        Retry::After(nanos) if !answer.is_allowed() => nanos,
        _ => 0,
    };
    Ok(json!({
        "allowed": answer.is_allowed(),
        "binding": answer.binding.map(name),
        "retry_after_ms": retry_nanos.div_ceil(1_000_000),
        "delay_ms": answer.delay().as_millis() as u64,
        "remaining": remaining,
    }))
}

async fn reserve(
    limiter: &Limiter,
    mut args: CheckArgs,
    call: &Value,
) -> Result<Value, ClientError> {
    for (meter, units) in amounts(&call["at_least"]) {
        args = args.at_least(meter, units);
    }
    let (answer, reservation) = limiter.reserve(args).await?;
    let Some(mut reservation) = reservation else {
        return Ok(json!({"allowed": answer.is_allowed(), "granted": {}}));
    };
    let totals = amounts(&call["prolong"]);
    let totals: Vec<_> = totals
        .iter()
        .map(|(meter, units)| Total { meter, amount: *units, at_least: *units })
        .collect();
    if !totals.is_empty() {
        reservation.prolong(&totals, None).await?;
    }
    let meters = answer.receipt.iter().flat_map(|receipt| receipt.granted.keys());
    let granted: Map<_, _> =
        meters.map(|meter| (meter.clone(), json!(reservation.granted(meter)))).collect();
    if call["settle"].is_object() {
        amounts(&call["settle"]).iter().for_each(|(meter, units)| reservation.note(meter, *units));
        reservation.settle().await?;
    } else {
        reservation.cancel().await?;
    }
    Ok(json!({"allowed": true, "granted": granted}))
}
