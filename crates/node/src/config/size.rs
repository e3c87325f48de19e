//! Parses memory sizes as they are written for Docker, Kubernetes, systemd or Redis.

use serde::{Deserialize, Deserializer};

/// Parses a size such as `512MB`, `512m`, `1.5 GiB`, `2Gi` or `268435456` into bytes. Units with an
/// `i` are powers of 1024, and all others are powers of 1000.
pub(super) fn parse(text: &str) -> Option<u64> {
    let text = text.trim().replace('_', "").to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));

    let unit = unit.strip_suffix('b').unwrap_or(unit);
    let (prefix, base) = unit.strip_suffix('i').map_or((unit, 1000_u128), |prefix| (prefix, 1024));
    let power = ["", "k", "m", "g", "t"].iter().position(|known| *known == prefix)?;

    // For `1.5GiB`, `digits` is 15 and `scale` is 10, which gives `15 * 1024^3 / 10`.
    let number = number.trim_end();
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = u128::from([whole, fraction].concat().parse::<u64>().ok()?);
    let scale = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    u64::try_from(digits * base.pow(power as u32) / scale).ok()
}

/// Deserializes a string or an unsigned integer as a string.
pub(super) fn text_or_number<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a quoted string or an integer")]
    enum RawSize {
        Text(String),
        Number(u64),
    }
    Ok(Some(match RawSize::deserialize(from)? {
        RawSize::Text(text) => text,
        RawSize::Number(number) => number.to_string(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, RawSettings};

    #[test]
    fn sizes_are_read_in_human_readable_form() {
        for text in
            ["512MB", "512M", "512m", "512 mb", "0.512GB", ".512g", "512_000_000", "512000kB"]
        {
            assert_eq!(parse(text), Some(512_000_000), "{text}");
        }
        for text in ["1536MiB", "1536Mi", "1.5GiB", " 1.5 gi ", "1610612736B"] {
            assert_eq!(parse(text), Some(1536 << 20), "{text}");
        }
        for text in
            ["", "MB", "-1GB", "1,5GB", "1.2.3G", "1e9", "50%", "1GBs", "99999999999TB", "1µ"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn the_file_takes_a_text_or_a_number() {
        let bytes = |text: &str| {
            let file = RawSettings::parse("f.toml", text).unwrap();
            Config::resolve(RawSettings::default(), file).map(|config| config.capacity.memory_max)
        };
        assert_eq!(bytes(""), Ok(None));
        assert_eq!(bytes("max_memory = '1GB'"), Ok(Some(1_000_000_000)));
        assert_eq!(bytes("max_memory = 268435456"), Ok(Some(256 << 20)));
        let error = "`max-memory` must be a size such as 512MB or 2GiB, but is `much`";
        assert_eq!(bytes("max_memory = 'much'").unwrap_err().to_string(), error);
    }
}
