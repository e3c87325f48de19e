//! Help texts for unknown keys in a limit, such as the keys that other rate limiters use.

use super::scale;
use super::table_reader::Hints;

pub(super) const LIMIT_HINTS: Hints = Hints {
    words: &[
        (
            "rate requests limit max quota count rpm rps average requests_per_unit",
            "the rate belongs to a kind, as in `fixed = \"60/min\"`",
        ),
        (
            "window period interval duration unit second minute hour day month",
            "the window is part of the rate, as in `fixed = \"60/min\"`",
        ),
        ("burst capacity", "the burst is part of a bucket, as in `bucket = \"60/min burst 120\"`"),
        ("key keys by group_by limit_by identifier", "write `per = [\"user\"]`"),
        (
            "match route routes path paths url method methods endpoint endpoints when",
            "write `on = \"POST /orders\"`",
        ),
        ("exclude skip unless ignore", "write `except = \"/health\"`"),
        ("tier tiers class attr", "tables belong to a kind, as in `fixed.tier = { free = … }`"),
        ("enabled disabled active", "write `mode = \"off\"`"),
        ("dry_run shadow_mode", "write `mode = \"shadow\"`"),
        ("times multiply multiplier factor seats per_seat quota_from", scale::HELP),
        ("weight hits points quantity", "write `cost = 5`"),
        ("timezone time_zone zone", "write `tz = \"Europe/Berlin\"`"),
        (
            "wait max_wait max_delay queue nodelay",
            "a bucket or a concurrency limit can delay requests: `delay = \"5s\"`",
        ),
        ("reset reset_on clear_on forget", "write `clear = { status = \"2*\" }`"),
        ("retain retention history", "a calendar limit can keep its totals: `keep = \"400day\"`"),
        ("overage fallback else then", "fall back to another limit: `otherwise = \"overage\"`"),
        ("ttl timeout expires", "write `lease = \"2min\"`"),
        ("status_code http_status code", "write `status = 429`"),
        ("message body error response", "write `body = …` under `[api.NAME.denied]`"),
    ],
    fallback: None,
};
