//! The maximum sizes of policies, requests and operator records.

use tollkeeper_engine::charge::CHARGES_MAX;

/// The combined size of a policy's files.
pub const POLICY_BYTES_MAX: usize = 1 << 20;

/// The newest version of the policy language that this release supports. Every policy change in a
/// cluster's log states this version.
pub const LANGUAGE_MAX: u8 = 9;

pub const REGEX_BYTES_MAX: usize = 1024;

/// The size of a compiled regular expression, and of each intermediate stage.
pub const REGEX_AUTOMATON_BYTES_MAX: usize = 1 << 20;

/// The work allowed for compiling a policy, as counted by `compile/budget.rs`.
pub const STEPS_MAX: u64 = 10_000_000;

/// Limits per policy, counting each window. The table reserves one more id for inline limits.
pub const LIMITS_MAX: usize = tollkeeper_engine::table::LIMITS_MAX - 1;

/// Handles per policy. Each API and each class has one.
pub const HANDLES_MAX: usize = 1024;

/// Handle numbers that the id registry can remember, including those of removed handles.
pub const HANDLE_NUMBERS_MAX: usize = 1 << 16;

/// APIs that get their own metrics. Any others share one set.
pub const METRIC_APIS_MAX: usize = 255;

/// The length of the name of an API, class, limit, attribute or meter.
pub const NAME_BYTES_MAX: usize = 64;

/// Entries per list, such as a class's routes, `on` or `except`.
pub const LIST_ENTRIES_MAX: usize = 1024;

/// Routes per API. A route counts once for each list that contains it.
pub const ROUTES_MAX: usize = 8192;

/// The nesting depth of value tables.
pub const NESTED_TABLES_MAX: usize = 6;

/// Values per limit, across all of its tables.
pub const VALUES_MAX: usize = 8192;

/// Rules per API.
pub const RULES_MAX: usize = 1024;

/// Metric ids for rules and attributes. Any that do not fit share the last id.
pub const RULE_METRIC_IDS_MAX: usize = 4096;

/// Recorded identities. The same maximum applies to accounts with a tier.
pub const IDENTITIES_MAX: usize = 20_000_000;

/// Identities in data format 3. A change that a node of that format can read must not exceed this.
pub const FORMAT_3_IDENTITIES_MAX: usize = 1 << 20;

pub const PRINCIPALS_MAX: usize = 1000;

/// APIs in one principal's list.
pub const PRINCIPAL_APIS_MAX: usize = 64;

pub const OVERRIDES_MAX: usize = 2_000_000;

/// Overrides in data format 3. A change that a node of that format can read must not exceed this.
pub const FORMAT_3_OVERRIDES_MAX: usize = 10_000;

/// The combined length of one override's strings.
pub const OVERRIDE_BYTES_MAX: usize = 240 << 10;

/// Counters that an override with a partial key can expand to, counting each window.
pub const OVERRIDE_COUNTERS_MAX: usize = 4096;

/// The length of an override's reason, and of its author.
pub const REASON_BYTES_MAX: usize = 256;

/// The length of one of the policy's texts in a reply. A longer text is truncated.
pub const TEXT_BYTES_MAX: usize = 1024;

pub const ROUTE_SEGMENTS_MAX: usize = 64;

/// Attributes that an API can mention. [`SLOTS_MAX`] bounds how many its requests can need.
pub const ATTRIBUTES_MAX: usize = 1024;

pub const KEY_ATTRIBUTES_MAX: usize = 16;

/// Slots per handle. The binary protocol has one bit for each.
pub const SLOTS_MAX: usize = 32;

/// Limits per handle, counting each window.
pub const HANDLE_LIMITS_MAX: usize = 512;

/// Meters per handle.
pub const METERS_MAX: usize = 16;

/// Headers per reply.
pub const HEADERS_MAX: usize = 64;

/// Headers with constant values, per reply.
pub const STATIC_HEADERS_MAX: usize = 16;

/// A longer header value is truncated.
pub const HEADER_VALUE_BYTES_MAX: usize = 1024;

/// The length of a reply's body, whatever the request contains.
pub const BODY_BYTES_MAX: usize = 64 * 1024;

/// The length of an attribute value in the binary protocol or in a reply, and of an account name.
pub const VALUE_BYTES_MAX: usize = 1024;

/// The length of an account attribute's value.
pub const ACCOUNT_VALUE_BYTES_MAX: usize = 254;

/// Stacked overrides per limit and key, in addition to the base override.
pub const LAYERS_MAX: u8 = 8;

/// The length of a value in a key. Only its hash is stored.
pub const KEY_VALUE_BYTES_MAX: usize = 64 * 1024;

/// Errors reported per policy. A text with more is probably the wrong file.
pub const ERRORS_MAX: usize = 100;

/// Checks per test.
pub const TEST_CHECKS_MAX: u64 = 1_000_000;

const _: () = {
    assert!(KEY_ATTRIBUTES_MAX <= SLOTS_MAX);
    assert!(LIMITS_MAX < u16::MAX as usize);
    assert!(HANDLES_MAX < u16::MAX as usize && HANDLES_MAX <= HANDLE_NUMBERS_MAX);
    assert!(RULES_MAX <= RULE_METRIC_IDS_MAX && RULE_METRIC_IDS_MAX <= u16::MAX as usize);
    assert!(CHARGES_MAX < u16::MAX as usize);
};
