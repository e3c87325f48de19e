//! Every maximum of policies and requests.

use tollkeeper_engine::charge::CHARGES_MAX;

/// Bytes of a policy, in all its files together.
pub const POLICY_BYTES_MAX: usize = 1 << 20;

/// The newest [language](crate::Policy::language) that this program knows.
pub const LANGUAGE_MAX: u8 = 8;

/// Bytes of a regular expression.
pub const REGEX_BYTES_MAX: usize = 1024;

/// Bytes of the automaton of a regular expression, and of each stage on the way to it.
pub const REGEX_AUTOMATON_BYTES_MAX: usize = 1 << 20;

/// Steps that compiling a policy may take. `compile/budget.rs` counts them.
pub const STEPS_MAX: u64 = 10_000_000;

/// Limits of a policy. Each window counts. The table has one more, for limits that callers bring.
pub const LIMITS_MAX: usize = tollkeeper_engine::table::LIMITS_MAX - 1;

/// Handles of a policy: one for each API, and one for each class.
pub const HANDLES_MAX: usize = 1024;

/// Numbers of handles that an instance can remember, also for handles that are gone.
pub const HANDLE_NUMBERS_MAX: usize = 1 << 16;

/// APIs with metrics of their own. Any further ones share theirs.
pub const METRIC_APIS_MAX: usize = 255;

/// Bytes of a name: of an API, a class, a limit, an attribute or a meter.
pub const NAME_BYTES_MAX: usize = 64;

/// Entries of one list, such as the routes of a class, of `on` or of `except`.
pub const LIST_ENTRIES_MAX: usize = 1024;

/// Routes of one API. A route in several lists counts several times.
pub const ROUTES_MAX: usize = 8192;

/// How deep tables of values may be nested.
pub const NESTED_TABLES_MAX: usize = 6;

/// Values of one limit, in all its tables together.
pub const VALUES_MAX: usize = 8192;

/// Rules of one API.
pub const RULES_MAX: usize = 1024;

/// Indexes of rules and attributes in metrics. Any further ones share the last.
pub const RULE_METRIC_IDS_MAX: usize = 4096;

/// Recorded identities, and also accounts with a tier.
pub const IDENTITIES_MAX: usize = 20_000_000;

/// Identities in format 3. A change that nodes of that format can read must not add more.
pub const FORMAT_3_IDENTITIES_MAX: usize = 1 << 20;

/// Principals.
pub const PRINCIPALS_MAX: usize = 1000;

/// APIs in the list of one principal.
pub const PRINCIPAL_APIS_MAX: usize = 64;

/// Overrides at one time.
pub const OVERRIDES_MAX: usize = 2_000_000;

/// Overrides at a node of format 3. A change that such a node can read must not add more.
pub const FORMAT_3_OVERRIDES_MAX: usize = 10_000;

/// Bytes of all texts of one override.
pub const OVERRIDE_BYTES_MAX: usize = 240 << 10;

/// Counters that one override may be for, if it leaves out parts of the key. Each window counts.
pub const OVERRIDE_COUNTERS_MAX: usize = 4096;

/// Bytes of the reason of an override, and of the name of who set it.
pub const REASON_BYTES_MAX: usize = 256;

/// Bytes of a text of the policy in a reply. A longer one is cut.
pub const TEXT_BYTES_MAX: usize = 1024;

/// Segments of one route.
pub const ROUTE_SEGMENTS_MAX: usize = 64;

/// Attributes that an API may name. Those that its requests need are fewer: see [`SLOTS_MAX`].
pub const ATTRIBUTES_MAX: usize = 1024;

/// Parts of one key.
pub const KEY_ATTRIBUTES_MAX: usize = 16;

/// Slots of one handle. The binary protocol has one bit for each.
pub const SLOTS_MAX: usize = 32;

/// Limits of one handle. Each window counts.
pub const HANDLE_LIMITS_MAX: usize = 512;

/// Meters of one handle.
pub const METERS_MAX: usize = 16;

/// Headers of a reply.
pub const HEADERS_MAX: usize = 64;

/// Headers of a reply with constant values.
pub const STATIC_HEADERS_MAX: usize = 16;

/// Bytes of a header's value. A longer one is cut.
pub const HEADER_VALUE_BYTES_MAX: usize = 1024;

/// Bytes of a body, whatever the request contains.
pub const BODY_BYTES_MAX: usize = 64 * 1024;

/// Bytes of an attribute's value in the binary protocol and in a reply, and of an account's name.
pub const VALUE_BYTES_MAX: usize = 1024;

/// Bytes of the value of an account's attribute.
pub const ACCOUNT_VALUE_BYTES_MAX: usize = 254;

/// Overrides on top of the one for a limit and a key.
pub const LAYERS_MAX: u8 = 8;

/// Bytes of a value in a key. Only its hash is kept.
pub const KEY_VALUE_BYTES_MAX: usize = 64 * 1024;

/// Errors that are reported for a policy. A text with more of them is probably the wrong file.
pub const ERRORS_MAX: usize = 100;

/// Checks in one test.
pub const TEST_CHECKS_MAX: u64 = 1_000_000;

const _: () = {
    assert!(KEY_ATTRIBUTES_MAX <= SLOTS_MAX);
    assert!(LIMITS_MAX < u16::MAX as usize);
    assert!(HANDLES_MAX < u16::MAX as usize && HANDLES_MAX <= HANDLE_NUMBERS_MAX);
    assert!(RULES_MAX <= RULE_METRIC_IDS_MAX && RULE_METRIC_IDS_MAX <= u16::MAX as usize);
    assert!(CHARGES_MAX < u16::MAX as usize);
};
