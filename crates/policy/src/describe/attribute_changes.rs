//! Compares the attributes that two policies read. Callers must change along with the attributes,
//! so these differences can fail every request.

use crate::compiled::Policy;
use crate::runtime::handle::Handle;
use crate::runtime::limit::Limit;
use crate::runtime::slots::{AttributeSlot, Requirement, SlotUse};
use crate::text::error::is_one_edit_apart;

/// An attribute that the new policy requires, and the old one did not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequiredAttribute {
    pub api: String,
    pub name: String,
    /// The classes that newly require the attribute. Empty if no request to the API required it.
    pub classes: Vec<String>,
    /// The identities that callers may send instead, if an account record can supply the attribute.
    pub alternatives: Vec<String>,
}

/// An attribute that takes the place of another whose name is one edit away.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenamedAttribute {
    pub api: String,
    pub old: String,
    pub new: String,
    /// The limit that read the old attribute and now reads the new one. `None` if the attributes
    /// are in different limits, or in rules.
    pub limit: Option<String>,
}

/// Returns the attributes that callers must start to send if `new` replaces `old`.
pub fn newly_required_attributes(old: &Policy, new: &Policy) -> Vec<RequiredAttribute> {
    let mut found: Vec<RequiredAttribute> = Vec::new();
    // An API's own handle comes before those of its classes.
    for handle in new.handles() {
        let api = handle.api();
        let before = old.find_handle(api, handle.class()).or_else(|| old.find_handle(api, None));
        for slot in handle.slots().iter().filter(|slot| is_newly_required(slot, before)) {
            let class = handle.class().map(str::to_owned);
            let mut of_api = found.iter_mut().rev().take_while(|known| known.api == api);
            match of_api.find(|known| *known.name == *slot.name) {
                Some(known) if known.classes.is_empty() => {}
                Some(known) => known.classes.extend(class),
                None => {
                    let is_recorded = slot.requirement == Requirement::Recorded;
                    let identities = handle.identities().filter(|_| is_recorded);
                    found.push(RequiredAttribute {
                        api: api.to_owned(),
                        name: slot.name.to_string(),
                        classes: class.into_iter().collect(),
                        alternatives: identities.map(str::to_owned).collect(),
                    });
                }
            }
        }
    }
    found
}

fn is_newly_required(slot: &AttributeSlot, before: Option<&Handle>) -> bool {
    let old = before.and_then(|handle| handle.slots().iter().find(|old| old.name == slot.name));
    let old = old.map_or(Requirement::Optional, |old| old.requirement);
    match slot.requirement {
        // Every request to a new API has a method and a path, or a class.
        _ if slot.slot_use == SlotUse::Route && before.is_none() => false,
        Requirement::Required => old != Requirement::Required,
        Requirement::Recorded => old == Requirement::Optional,
        Requirement::Optional => false,
    }
}

/// Returns the attributes of `new` that replace a similarly named attribute of `old`.
pub fn renamed_attributes(old: &Policy, new: &Policy) -> Vec<RenamedAttribute> {
    let mut found = Vec::new();
    for after in new.handles().iter().filter(|handle| handle.class().is_none()) {
        let Some(before) = old.find_handle(after.api(), None) else { continue };
        for new_name in after.slots().iter().map(|slot| &*slot.name) {
            let old_names = before.slots().iter().map(|slot| &*slot.name);
            for old_name in old_names.filter(|old_name| is_one_edit_apart(old_name, new_name)) {
                let was_replaced = |limit: &&Limit| {
                    let earlier = before.limits().iter().find(|known| known.name == limit.name);
                    reads(after, limit, new_name)
                        && !reads(after, limit, old_name)
                        && earlier.is_some_and(|earlier| {
                            reads(before, earlier, old_name) && !reads(before, earlier, new_name)
                        })
                };
                let limit = after.limits().iter().find(was_replaced);
                let is_replaced_in_api =
                    before.slot(new_name).is_none() && after.slot(old_name).is_none();
                if limit.is_some() || is_replaced_in_api {
                    found.push(RenamedAttribute {
                        api: after.api().to_owned(),
                        old: old_name.to_owned(),
                        new: new_name.to_owned(),
                        limit: limit.map(|limit| limit.name.to_string()),
                    });
                }
            }
        }
    }
    found
}

/// Returns whether the key, quota, cost or a condition of `limit` depends on `attribute`.
fn reads(api: &Handle, limit: &Limit, attribute: &str) -> bool {
    let Some(slot) = api.slot(attribute) else { return false };
    let keys = limit.keys.parts.iter().filter_map(|part| part.slot());
    let calendar = limit.capacity.calendar.iter().flat_map(|calendar| calendar.slots());
    let tables = limit.capacity.quotas.attributes().chain(limit.pricing.attributes());
    keys.chain(calendar).chain(tables).any(|read| usize::from(read) == slot)
        || api.slots().is_in_condition(limit, attribute)
}

#[cfg(test)]
mod tests {
    use crate::testing::compile_text;

    use super::*;

    fn policy(api: &str) -> Policy {
        let classes = "class = { read = ['GET /*'], write = ['POST /*'] }";
        compile_text(&format!("schema = 1\n[api.shop]\n{classes}\n{api}\n"))
    }

    fn limit(name: &str, settings: &str) -> String {
        format!("limit.{name} = {{ {settings}, fixed = '1/s' }}\n")
    }

    #[test]
    fn only_attributes_that_were_not_required_are_listed() {
        let required = |old: &str, new: &str| -> Vec<String> {
            let all = newly_required_attributes(&policy(old), &policy(new)).into_iter();
            all.map(|new| format!("{} {:?} {:?}", new.name, new.classes, new.alternatives))
                .collect()
        };
        let user = limit("a", "per = ['user']");
        assert_eq!(required(&user, &user), [""; 0]);
        assert_eq!(required(&user, &limit("a", "per = ['user', 'team']")), ["team [] []"]);
        assert_eq!(required(&user, &limit("a", "on = { team = 'x' }")), [""; 0]);
        assert_eq!(required(&limit("a", "on = { user = 'x' }"), &user), ["user [] []"]);
        let writes = limit("a", "on = 'write', per = ['user']");
        assert_eq!(required(&writes, &user), [r#"user ["read"] []"#]);
        let recorded = limit("a", "per = ['account']") + "subject.account = ['key']";
        assert_eq!(required(&user, &recorded), [r#"account [] ["key"]"#]);
    }

    #[test]
    fn a_rename_names_the_limit_in_which_it_happens() {
        let renamed = |old: &str, new: &str| -> Vec<String> {
            let all = renamed_attributes(&policy(old), &policy(new)).into_iter();
            all.map(|found| format!("{} {} {:?}", found.old, found.new, found.limit)).collect()
        };
        let user = limit("a", "per = ['user']");
        let both = |name: &str| user.clone() + &limit("b", &format!("per = ['{name}']"));
        assert_eq!(renamed(&both("user"), &both("usr")), [r#"user usr Some("b")"#]);
        assert_eq!(renamed(&both("usr"), &both("user")), [r#"usr user Some("b")"#]);
        assert_eq!(renamed(&user, &limit("a", "on = { usr = 'x' }")), [r#"user usr Some("a")"#]);
        assert_eq!(renamed(&user, &limit("b", "per = ['usr']")), ["user usr None"]);
        assert_eq!(renamed(&user, &both("usr")), [""; 0]);
        assert_eq!(renamed(&both("usr"), &both("usr")), [""; 0]);
        assert_eq!(renamed(&both("user"), &both("team")), [""; 0]);
    }
}
