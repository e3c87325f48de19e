//! The allowlist of Lua scripts that Redis clients may run.

use tollkeeper_engine::cold_sort::ColdSort;

/// A script's SHA-1, in lower-case hexadecimal.
type Hash = [u8; 40];

/// The Lua scripts that Redis clients may load and run. Known scripts are exempt, because they run
/// without Lua.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedScripts {
    /// Sorted. `None` allows every script.
    allowlist: Option<Box<[Hash]>>,
}

impl AllowedScripts {
    /// Parses `all`, `none` or a comma-separated list of hashes. The error is the first invalid
    /// item.
    pub fn parse(text: &str) -> Result<Self, &str> {
        let mut listed = match text.trim() {
            "all" => return Ok(Self::default()),
            "none" => Vec::new(),
            list => {
                list.split(',').map(|part| parse_hash(part.trim())).collect::<Result<_, _>>()?
            }
        };
        listed.cold_sort();
        Ok(Self { allowlist: Some(listed.into()) })
    }

    /// Returns whether the script is allowed. `hash` must be in lower case.
    pub fn allows(&self, hash: &[u8; 40]) -> bool {
        self.allowlist.as_ref().is_none_or(|allowlist| allowlist.binary_search(hash).is_ok())
    }

    /// Returns `true` if no script is allowed.
    pub fn is_disabled(&self) -> bool {
        self.allowlist.as_ref().is_some_and(|allowlist| allowlist.is_empty())
    }
}

fn parse_hash(text: &str) -> Result<Hash, &str> {
    let digits = Hash::try_from(text.as_bytes()).ok();
    let digits = digits.filter(|digits| digits.iter().all(u8::is_ascii_hexdigit)).ok_or(text)?;
    Ok(digits.map(|digit| digit.to_ascii_lowercase()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_none_or_the_listed_scripts_are_allowed() {
        let allowed = |text: &str| {
            let scripts = AllowedScripts::parse(text).unwrap();
            (b"01af".map(|digit| scripts.allows(&[digit; 40])), scripts.is_disabled())
        };
        assert_eq!(allowed("all"), ([true; 4], false));
        assert_eq!(allowed(" none\n"), ([false; 4], true));
        let list = ["f", "0", "A", "0"].map(|digit| digit.repeat(40)).join(",\n ");
        assert_eq!(allowed(&list), ([true, false, true, true], false));
    }

    #[test]
    fn the_error_is_the_part_that_is_not_a_hash() {
        let good = "a".repeat(40);
        for bad in ["", "off", &good[1..], &"a".repeat(41), &"g".repeat(40), &"é".repeat(20)] {
            assert_eq!(AllowedScripts::parse(bad), Err(bad));
            assert_eq!(AllowedScripts::parse(&format!("{good},{bad}")), Err(bad));
        }
        assert_eq!(AllowedScripts::parse(&format!("all,{good}")), Err("all"));
    }
}
