//! Principals: named clients, with their credentials and permissions. The frontends authenticate
//! clients against these records.

use core::fmt;

use crate::maxima::PRINCIPAL_APIS_MAX;

/// The name of the principal for clients without a token.
pub const ANONYMOUS: &str = "anonymous";

/// A shorter token could be guessed.
const TOKEN_BYTES_MIN: usize = 16;

/// The length of a DNS label, so that a principal's name fits in a certificate.
const NAME_BYTES_MAX: usize = 63;

/// The SHA-256 hash of a token. The token itself is never stored.
pub type TokenHash = [u8; 32];

/// A set of permissions. The low six bits are the same as in the binary protocol.
///
/// `admin` implies `scripts` and `credits`, because an administrator could grant itself both.
/// Implied permissions are omitted when a set is written as bits or names, so nodes and commands
/// that know only six permissions can still read `all`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Permissions(u8);

impl Permissions {
    pub const NONE: Self = Self(0);
    /// Allows checks, which charge counters.
    pub const CHECK: Self = Self(1);
    /// Allows peeking and querying usage.
    pub const PEEK: Self = Self(1 << 1);
    /// Allows inline limits in a request. The request also needs its own permission.
    pub const INLINE: Self = Self(1 << 2);
    /// Allows releasing and renewing permits.
    pub const PERMITS: Self = Self(1 << 3);
    /// Allows changing usage.
    pub const ADJUST: Self = Self(1 << 4);
    /// Allows changing the server, and reading customers' keys.
    pub const ADMIN: Self = Self(1 << 5);
    /// Allows loading and removing Lua scripts on the Redis port. Running a script needs other
    /// permissions.
    pub const SCRIPTS: Self = Self(1 << 6);
    /// Allows granting and revoking prepaid credits, and reading statements.
    pub const CREDITS: Self = Self(1 << 7);
    pub const ALL: Self = Self(0xFF);

    const IMPLIED_BY_ADMIN: Self = Self::SCRIPTS.union(Self::CREDITS);

    const NAMES: [(&'static str, Self); 8] = [
        ("check", Self::CHECK),
        ("peek", Self::PEEK),
        ("inline", Self::INLINE),
        ("permits", Self::PERMITS),
        ("adjust", Self::ADJUST),
        ("scripts", Self::SCRIPTS),
        ("credits", Self::CREDITS),
        ("admin", Self::ADMIN),
    ];

    /// Returns the serialized form, which omits implied permissions.
    pub const fn bits(self) -> u8 {
        self.without_implied().0
    }

    pub const fn without_implied(self) -> Self {
        if self.contains(Self::ADMIN) { self.difference(Self::IMPLIED_BY_ADMIN) } else { self }
    }

    const fn with_implied(self) -> Self {
        if self.contains(Self::ADMIN) { self.union(Self::IMPLIED_BY_ADMIN) } else { self }
    }

    /// Restores a set from [`Self::bits`]. Returns `None` if an undefined bit is set.
    pub fn from_bits(bits: u8) -> Option<Self> {
        Some(Self(bits).with_implied()).filter(|permissions| Self::ALL.contains(*permissions))
    }

    #[inline]
    pub const fn contains(self, needed: Self) -> bool {
        self.0 & needed.0 == needed.0
    }

    pub const fn union(self, more: Self) -> Self {
        Self(self.0 | more.0)
    }

    pub const fn difference(self, some: Self) -> Self {
        Self(self.0 & !some.0)
    }

    /// Parses a comma-separated list of permission names, or `all`.
    pub fn parse(text: &str) -> Result<Self, PrincipalError> {
        let mut permissions = Self::NONE;
        for name in text.split(',').map(str::trim) {
            let Some((_, permission)) = Self::by_name().find(|(known, _)| *known == name) else {
                return Err(PrincipalError::UnknownPermission(name.to_owned()));
            };
            permissions = permissions.union(permission).with_implied();
        }
        Ok(permissions)
    }

    fn by_name() -> impl Iterator<Item = (&'static str, Self)> {
        Self::NAMES.into_iter().chain([("all", Self::ALL)])
    }

    fn list_of_names() -> String {
        Self::by_name().map(|(name, _)| name).collect::<Vec<_>>().join(", ")
    }
}

impl fmt::Display for Permissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = Self::NAMES
            .iter()
            .filter(|(_, permission)| self.without_implied().contains(*permission));
        f.write_str(&names.map(|(name, _)| *name).collect::<Vec<_>>().join(","))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    /// A certificate with this name from the server's configured CA authenticates the principal.
    pub name: Box<str>,
    pub token: Option<TokenHash>,
    pub permissions: Permissions,
    /// The APIs that the principal may use. Empty means all.
    pub apis: Box<[Box<str>]>,
}

impl Principal {
    /// Checks the name and the number of APIs, neither of which depends on the policy.
    pub fn validate(&self) -> Result<(), PrincipalError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if !(1..=NAME_BYTES_MAX).contains(&self.name.len()) || !self.name.bytes().all(is_allowed) {
            return Err(PrincipalError::InvalidName);
        }

        let found = self.apis.len();
        if found > PRINCIPAL_APIS_MAX {
            return Err(PrincipalError::TooManyApis(found));
        }
        Ok(())
    }

    /// Returns whether the principal has both `admin` and a list of APIs, although no list can
    /// restrict an administrator. Earlier releases stored such principals.
    pub fn is_admin_with_api_list(&self) -> bool {
        !self.apis.is_empty() && self.permissions.contains(Permissions::ADMIN)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PrincipalError {
    #[error("a permission must be one of {known}, but is \
             `{0}`", known = Permissions::list_of_names())]
    UnknownPermission(String),
    #[error(
        "the name of a principal must have 1 to {NAME_BYTES_MAX} letters, digits, `-`, `_` or `.`"
    )]
    InvalidName,
    #[error(
        "a principal may have at most {PRINCIPAL_APIS_MAX} APIs, but has {0}; omit the list to \
         allow all APIs"
    )]
    TooManyApis(usize),
    /// A new principal has [both `admin` and a list of APIs](Principal::is_admin_with_api_list).
    #[error(
        "the permission `admin`, which `all` includes, cannot be restricted to an API; only check, \
         peek, permits, adjust and credits can"
    )]
    AdminWithApiList,
    #[error("a token must have at least {TOKEN_BYTES_MIN} bytes, but has {0}")]
    TokenTooShort(usize),
    /// The token could not be sent in an HTTP header.
    #[error("the token has characters other than visible ASCII")]
    TokenNotVisibleAscii,
}

/// All principals, sorted by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Principals(Vec<Principal>);

impl Principals {
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Principal> {
        self.0.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn have_tokens(&self) -> bool {
        self.0.iter().any(|principal| principal.token.is_some())
    }

    pub fn have_admin(&self) -> bool {
        self.0.iter().any(|principal| principal.permissions.contains(Permissions::ADMIN))
    }

    fn position(&self, name: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|principal| (*principal.name).cmp(name))
    }

    pub fn find_by_name(&self, name: &str) -> Option<&Principal> {
        self.position(name).ok().map(|position| &self.0[position])
    }

    /// Returns the principal with this token. Never stops early, so the time taken does not depend
    /// on the token.
    pub fn find_by_token(&self, token: &TokenHash) -> Option<&Principal> {
        let mut found = None;
        for principal in &self.0 {
            if principal.token.is_some_and(|known| constant_time_eq(&known, token)) {
                found = Some(principal);
            }
        }
        found
    }

    /// Adds a principal, and returns the one with the same name that it replaces.
    pub fn put(&mut self, principal: Principal) -> Option<Principal> {
        match self.position(&principal.name) {
            Ok(position) => Some(core::mem::replace(&mut self.0[position], principal)),
            Err(position) => {
                self.0.insert(position, principal);
                None
            }
        }
    }

    pub fn remove(&mut self, name: &str) -> Option<Principal> {
        self.position(name).ok().map(|position| self.0.remove(position))
    }
}

impl FromIterator<Principal> for Principals {
    fn from_iter<I: IntoIterator<Item = Principal>>(principals: I) -> Self {
        let mut all = Self::default();
        for principal in principals {
            all.put(principal);
        }
        all
    }
}

fn constant_time_eq(a: &TokenHash, b: &TokenHash) -> bool {
    a.iter().zip(b).fold(0, |all, (a, b)| core::hint::black_box(all | (a ^ b))) == 0
}

/// Trims the contents of a token file, and checks that the token is long enough and can be sent in
/// a header.
pub fn parse_token(text: &str) -> Result<&str, PrincipalError> {
    let token = text.trim();
    let bytes = token.len();
    if bytes < TOKEN_BYTES_MIN {
        return Err(PrincipalError::TokenTooShort(bytes));
    }
    if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(PrincipalError::TokenNotVisibleAscii);
    }
    Ok(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn principal(name: &str, token: u8) -> Principal {
        let token = Some([token; 32]);
        Principal {
            name: name.into(),
            token,
            permissions: Permissions::CHECK,
            apis: Box::default(),
        }
    }

    #[test]
    fn permissions_are_read_as_they_are_written() {
        for bits in 0..=u8::MAX {
            let Some(permissions) = Permissions::from_bits(bits) else { continue };
            if permissions != Permissions::NONE {
                assert_eq!(Permissions::parse(&permissions.to_string()), Ok(permissions));
            }
        }
        assert_eq!(Permissions::from_bits(0x80), Some(Permissions::CREDITS));
        assert_eq!(Permissions::parse("all"), Ok(Permissions::ALL));
        assert!(
            Permissions::parse("check,write")
                .unwrap_err()
                .to_string()
                .contains("check, peek, inline")
        );
    }

    #[test]
    fn admin_includes_scripts_and_is_written_as_before() {
        let before = "check,peek,inline,permits,adjust,admin";
        assert_eq!((Permissions::ALL.bits(), &*Permissions::ALL.to_string()), (0x3F, before));
        assert_eq!(Permissions::parse(before), Ok(Permissions::ALL));
        assert_eq!(Permissions::parse("scripts,admin"), Permissions::parse("admin"));
        for bits in 0..0x40 {
            let permissions = Permissions::from_bits(bits).unwrap();
            assert_eq!(permissions.bits(), bits);
            assert_eq!(
                permissions.contains(Permissions::SCRIPTS),
                permissions.contains(Permissions::ADMIN)
            );
        }
        let permissions = Permissions::parse("scripts,inline,check").unwrap();
        assert_eq!((permissions.bits(), &*permissions.to_string()), (0x45, "check,inline,scripts"));
    }

    #[test]
    fn a_principal_is_found_by_name_and_by_its_whole_token() {
        let mut all = Principals::default();
        for (name, token) in [("b", 2), ("a", 1), ("c", 3)] {
            assert_eq!(all.put(principal(name, token)), None);
        }
        let names: Vec<&str> = all.iter().map(|principal| &*principal.name).collect();
        assert_eq!(names, ["a", "b", "c"]);
        assert_eq!(all.find_by_token(&[2; 32]), all.find_by_name("b"));
        let mut almost = [2; 32];
        almost[31] = 3;
        assert_eq!(all.find_by_token(&almost), None);
        assert_eq!(all.put(principal("b", 4)), Some(principal("b", 2)));
        assert_eq!(all.find_by_token(&[2; 32]), None);
        assert_eq!(all.remove("b"), Some(principal("b", 4)));
        assert_eq!(all.find_by_name("b"), None);
    }

    #[test]
    fn short_and_unsendable_tokens_are_refused() {
        assert_eq!(parse_token("0123456789abcdef\n"), Ok("0123456789abcdef"));
        assert!(
            parse_token("short\n")
                .unwrap_err()
                .to_string()
                .contains("at least 16 bytes, but has 5")
        );
        assert!(parse_token("0123456789 bcdef").is_err());
    }
}
