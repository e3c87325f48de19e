//! The policy language. Compiles policy text to tables, resolves requests to charges, and renders
//! decisions as HTTP responses. The engine makes the decisions.
//!
//! From text to response:
//!
//! 1. `text/` parses TOML into a typed document. Every error carries its location in the text.
//! 2. `compile/` resolves names, finds errors that involve more than one line, and builds flat
//!    tables: a [`Policy`] with one [`Handle`] for each API and each class of routes.
//! 3. `runtime/` serves requests from those tables. [`Handle::resolve`] finds the limits that apply
//!    to a request, and produces one charge for each: the counter's key, the quota and the cost.
//! 4. The engine decides, applying all of the request's charges or none.
//! 5. [`Handle::finish`] completes the decision for free requests and for blocks that end.
//! 6. [`Handle::render`] turns the decision into a status, headers and a body.
//!
//! `test_runner` runs a policy's `[[test]]` tables against the real engine. `runtime/` may import
//! `text/`, and `compile/` may import both, but never the reverse. `tests/tidy.rs` enforces this.
//!
//! The crate does no I/O: it never reads a file, a clock or an RNG, and never logs or awaits. No
//! text, request or decision can make it panic.
//!
//! `docs/reference/policy.md` is the language reference. This crate is internal to the `tollkeeper`
//! binary, and is not a public API.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
// Fuzz builds include the unit tests' helpers, but use only some of them.
#![cfg_attr(all(fuzzing, not(test)), allow(dead_code, unused_imports))]

extern crate alloc;

mod text;

mod runtime;

mod compiled;
mod compiled_test;

mod compile;

mod test_runner;

pub mod envoy_names;

// Inspecting and changing a running policy.
mod describe;
mod id_registry;
mod operator;

mod legacy;

// Utilities for all of the modules above.
mod datetime;

mod fingerprint;
pub mod maxima;
mod path;
mod proxies;
mod range;
mod segment;

#[cfg(any(test, feature = "testing"))]
mod examples;
#[cfg(any(test, fuzzing, feature = "testing"))]
pub mod fuzz;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use compile::overrides::{OverrideError, OverrideText};
pub use compiled::{BUILT_IN, IdentityHashes, LimitInfo, Policy, Source, version_text};
pub use compiled_test::Test;
pub use datetime::month::Month;
pub use datetime::{format_time, parse_time};
pub use describe::attribute_changes::{
    RenamedAttribute, RequiredAttribute, newly_required_attributes, renamed_attributes,
};
pub use describe::diff::{
    Change, ChangeKind, CounterEffect, IrreversibleEffect, diff, render_changes,
};
pub use describe::example_requests::{ExampleCustomer, ExampleRequest};
#[cfg(any(test, feature = "testing"))]
pub use examples::EXAMPLES;
pub use id_registry::{IdAllocationError, IdAssignment, IdRegistry, LimitIdRecord, RuleMetricIds};
pub use operator::allowed_scripts::AllowedScripts;
pub use operator::balances::{CustomerError, PrepaidLimit};
pub use operator::change::{
    ChangeResult, CreditChanges, OperatorChange, OperatorRecords, SetCounter, SetCounters, batches,
};
pub use operator::override_index::OverrideIndex;
pub use operator::override_records::{
    OverrideId, OverrideRecord, OverrideRecords, StoredOverride, layer_id, override_id,
};
pub use operator::principals::{
    ANONYMOUS, Permissions, Principal, PrincipalError, Principals, TokenHash, parse_token,
};
pub use path::is_same_path;
pub use proxies::{HopSyntax, ProxyNetwork, ProxyNetworkError, TrustedProxies};
pub use runtime::attributes::address::{UNKNOWN_ADDRESS, parse_address};
pub use runtime::attributes::extract::AMBIGUOUS_VALUE;
#[cfg(any(test, fuzzing))]
pub use runtime::attributes::extract::fuzz::extractors as fuzz_carried;
pub use runtime::attributes::identities::{
    ACCOUNT, Account, AccountRef, Identities, Identity, IdentityHasher, IdentityIndex,
    account_attribute, account_record_name, is_account_record, is_null, is_placeholder,
    is_transition, short_hash,
};
pub use runtime::attributes::request::{Request, RequestPart, ValueProblem};
pub use runtime::attributes::resolved::{ResolveError, Resolved, UnusableAttribute};
pub use runtime::billing::roles::CounterRole;
pub use runtime::billing::totals::{AttributeChange, CurrentWindow, RetainedSize};
pub use runtime::handle::envoy::EnvoySettings;
pub use runtime::handle::limits::Limits;
pub use runtime::handle::meters::Meters;
pub use runtime::handle::routing::Routing;
pub use runtime::handle::slots::{AttributeSlot, Requirement, SlotUse, Slots};
pub use runtime::handle::{Handle, UnavailableReply};
pub use runtime::inspect::coverage::{
    AddressRole, CoverageTarget, Finding, FindingKind, NeverApplied, PolicyCoverage, Sample,
    SampleKind,
};
pub use runtime::inspect::explain::{
    AnswerExplanation, Applicability, DenyingRules, Explanation, LimitExplanation,
};
pub use runtime::inspect::subject::{HASH, ParseHashError, Subject, parse_hash};
pub use runtime::inspect::usage::{CounterUsage, UnknownCounter, Usage};
pub use runtime::limit::capacity::Capacity;
pub use runtime::limit::charge::Context;
pub use runtime::limit::key_scheme::KeyScheme;
pub use runtime::limit::name::{NAME_VALUE_BYTES_MAX, name_attributes, name_matches};
pub use runtime::limit::no_share::NoShareReason;
pub use runtime::limit::overrides::{Override, Overrides};
pub use runtime::limit::pricing::Pricing;
pub use runtime::limit::scratch::Scratch;
pub use runtime::limit::{Alerts, ChainRole, Charging, Limit, Retention, UnusableValue};
pub use runtime::matching::rules::{Rule, Rules};
pub use runtime::render::{ContentType, RenderedReply, ReplyWriter, Requester};
pub use runtime::resolving::amendment::Amendment;
pub use runtime::resolving::call::{
    Action, Call, ResolvedCall, ResolvedCheck, Waiting, WithRequest,
};
pub use runtime::resolving::facts::AccountAndTier;
pub use runtime::resolving::request_rate::RequestRate;
pub use runtime::resolving::resolve::{SkippedLimit, follow_up_amounts};
pub use runtime::templates::structured::window_secs;
pub use test_runner::report::{TestFailure, TestOutcome, TestReport, render_report};
pub use text::amount::{Measure, format_duration};
pub use text::amount::{ValueTextError, parse_amount, parse_duration};
pub use text::attribute::{CARRIERS, Origin};
pub use text::code::ErrorCode;
pub use text::document::REQUESTS;
pub use text::error::{LoadError, LoadErrors, did_you_mean};
pub use text::keywords::{AnswerFrom, Mode, RuleEffect, WhenUnavailable};
pub use text::limit::{RESERVED_LIMIT_NAMES, SHADOWED_BY_LIMITS};
pub use text::plain_networks::{is_never_address, network_help};
pub use text::printable::{printable, printable_lines, printable_quoted, printable_toml};
pub use text::quota::format_quota;
pub use text::table_reader::is_name;
pub use text::width::{display_width, padding};
