//! Turns the descriptors of a call into items of a [`RequestBatch`]. No I/O.
//!
//! Each amendment ([`Amend`]) and each release becomes its own item. The other descriptors become
//! the parts of one all-or-nothing check, which is split only if it could exceed [`CHARGES_MAX`]
//! charges. The call's [`Handle`] is the compiled form of its API.

use std::borrow::Cow;
use std::collections::BTreeSet;

use tollkeeper_engine::charge::{Amend, CHARGES_MAX};
use tollkeeper_engine::time::Timestamp;
use tollkeeper_policy::{Context, Handle, Permissions, RequestPart};
use tollkeeper_service::{Intent, RequestBatch, RequestRate};

use crate::access::Access;

use super::grpc::{CallError, Code};
use super::parse::{Descriptor, DescriptorAction, ParsedCall};
use super::reply::OutcomeIndex;

/// Drops the rates and descriptors that the client may not use, with a warning, and returns the
/// permissions that the rest need. Fails if the API or every descriptor is forbidden.
pub(super) fn authorize(
    call: &mut ParsedCall<'_>,
    access: &Access,
) -> Result<Permissions, CallError> {
    if let Err(error) = access.check(call_permissions(call), call.handle) {
        let message = error.to_string();
        let is_permitted =
            |descriptor: &Descriptor<'_>| access.has_permission(descriptor_permissions(descriptor));
        if !access.allows_api(call.handle) || !call.descriptors.iter().flatten().any(is_permitted) {
            return Err(CallError::new(Code::PermissionDenied, message));
        }

        call.warning.get_or_insert(message);
        for descriptor in &mut call.descriptors {
            // If the client may not set its own rate (`INLINE`), the policy's rate applies.
            if let Some(descriptor) =
                descriptor.as_mut().filter(|_| !access.has_permission(Permissions::INLINE))
            {
                descriptor.rate = None;
            }
            descriptor.take_if(|descriptor| !is_permitted(descriptor));
        }
    }
    Ok(call_permissions(call))
}

fn call_permissions(call: &ParsedCall<'_>) -> Permissions {
    call.descriptors
        .iter()
        .flatten()
        .map(descriptor_permissions)
        .fold(Permissions::NONE, Permissions::union)
}

fn descriptor_permissions(descriptor: &Descriptor<'_>) -> Permissions {
    let action = match descriptor.action {
        DescriptorAction::Check | DescriptorAction::Amend(Amend::AddCost) => Permissions::CHECK,
        DescriptorAction::Amend(_) => Permissions::ADJUST,
        DescriptorAction::Release(_) => Permissions::PERMITS,
    };
    action.union(descriptor.rate.map_or(Permissions::NONE, |_| Permissions::INLINE))
}

struct PlannedDescriptor<'a> {
    /// The descriptor's index in the call.
    position: usize,
    action: DescriptorAction,
    rate: Option<RequestRate>,
    part: RequestPart<'a>,
    matched: MatchedNames<'a>,
}

/// The limits or the rule that a descriptor matches, from [`Handle::matching_names`]. The lookup is
/// expensive, so this is empty unless splitting or replacement needs it.
#[derive(Default)]
struct MatchedNames<'a> {
    names: Vec<&'a str>,
}

impl MatchedNames<'_> {
    /// Returns the maximum number of charges that the descriptor adds. A limit is listed once per
    /// window, and each window is one charge.
    fn charges_max(&self) -> usize {
        self.names.len()
    }

    fn is_replaced(&self, replaced: &BTreeSet<&str>) -> bool {
        !self.names.is_empty() && self.names.iter().all(|name| replaced.contains(name))
    }
}

/// Adds the call's requests to `batch`, and returns where each descriptor's outcome will be.
/// `deadline` is the deadline for checks.
pub(super) fn add(
    batch: &mut RequestBatch,
    call: &ParsedCall<'_>,
    access: &Access,
    context: &Context<'_>,
    deadline: Option<Timestamp>,
) -> Vec<OutcomeIndex> {
    let handle = call.handle;
    let count = call.descriptors.len();
    let descriptors = call.descriptors.iter().enumerate();
    let descriptors =
        descriptors.filter_map(|(position, descriptor)| Some((position, descriptor.as_ref()?)));
    let descriptors: Vec<_> = descriptors
        .map(|(position, descriptor)| (position, descriptor, descriptor.values()))
        .collect();

    let needs_matches =
        count > 1 && (handle.envoy.has_replacements() || may_need_split(handle, count));
    let planned = descriptors.iter().map(|(position, descriptor, values)| {
        let part = descriptor.part(values);
        let is_release = matches!(descriptor.action, DescriptorAction::Release(_));
        let matched = if needs_matches && !is_release {
            MatchedNames { names: handle.matching_names(&part, context) }
        } else {
            MatchedNames::default()
        };
        PlannedDescriptor {
            position: *position,
            action: descriptor.action,
            rate: descriptor.rate,
            part,
            matched,
        }
    });
    let mut planned: Vec<PlannedDescriptor<'_>> = planned.collect();
    if handle.envoy.has_replacements() {
        remove_replaced(&mut planned, handle);
    }

    let mut outcomes = vec![OutcomeIndex::Skipped; count];
    // Add amendments and releases first, so that the checks see their effects. Only checks stay in
    // `planned`.
    planned.retain(|descriptor| {
        let index = match descriptor.action {
            DescriptorAction::Check => return true,
            DescriptorAction::Amend(amend) => {
                // The amendment names no single limit, and has no idempotency key.
                batch.amend(handle, &descriptor.part, None, amend, None)
            }
            DescriptorAction::Release(permit) => access.release(batch, permit),
        };
        if let Some(rate) = descriptor.rate {
            batch.set_rate(index, 0, rate);
        }
        outcomes[descriptor.position] = OutcomeIndex::Request(index);
        false
    });

    // Amendments, releases and costs that were already incurred have no deadline, because the proxy
    // would not send them again.
    let deadline = deadline.filter(|_| !call.may_charge_retroactively());
    add_checks(batch, handle, &planned, deadline, &mut outcomes);
    outcomes
}

fn may_need_split(handle: &Handle, descriptors: usize) -> bool {
    descriptors * handle.limits().len() > CHARGES_MAX
}

#[inline]
fn add_checks(
    batch: &mut RequestBatch,
    handle: &Handle,
    planned: &[PlannedDescriptor<'_>],
    deadline: Option<Timestamp>,
    outcomes: &mut [OutcomeIndex],
) {
    let mut rest = planned;
    while !rest.is_empty() {
        let together;
        (together, rest) = rest.split_at(check_prefix_len(rest));
        let parts = match together {
            [only] => Cow::Borrowed(core::slice::from_ref(&only.part)),
            _ => together.iter().map(|planned| planned.part).collect(),
        };
        let check = batch.check_together(handle, &parts, Intent::Charge);
        if let Some(deadline) = deadline {
            batch.item_mut(check).set_deadline(deadline);
        }

        for (part, descriptor) in together.iter().enumerate() {
            if let Some(rate) = descriptor.rate {
                batch.set_rate(check, part, rate);
            }
            outcomes[descriptor.position] = OutcomeIndex::Part { check, part };
        }
    }
}

/// Applies the policy's `envoy.replaces`. For example, if `vip` replaces `basic` and one descriptor
/// matches `vip`, a descriptor that matches only `basic` is removed.
///
/// A removed descriptor still replaces others. A descriptor with its own rate neither replaces nor
/// is replaced.
fn remove_replaced(planned: &mut Vec<PlannedDescriptor<'_>>, handle: &Handle) {
    let by_policy = planned.iter().filter(|descriptor| descriptor.rate.is_none());
    let matched: BTreeSet<&str> =
        by_policy.flat_map(|planned| planned.matched.names.iter().copied()).collect();
    let replaced = handle.envoy.replaced_by(&matched);

    planned.retain(|descriptor| {
        descriptor.rate.is_some() || !descriptor.matched.is_replaced(&replaced)
    });
}

/// Returns how many leading descriptors fit in one check, and at least 1.
fn check_prefix_len(planned: &[PlannedDescriptor<'_>]) -> usize {
    let mut charges = 0;
    let fitting = planned.iter().take_while(|descriptor| {
        charges += descriptor.matched.charges_max();
        charges <= CHARGES_MAX
    });
    fitting.count().max(1)
}
