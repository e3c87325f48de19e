//! Turns the [`Descriptor`]s of a call into items of a [`RequestBatch`]. No I/O.
//!
//! Each adjustment and each release becomes an item of its own. The other descriptors become the
//! [parts](RequestPart) of one check, or of several if they have more than [`CHARGES_MAX`] charges.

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

/// Leaves out the descriptors that the caller has no right to, and says so in
/// [`ParsedCall::warning`]. Returns the rights that the other descriptors need.
///
/// # Errors
/// If the caller lacks a right for every descriptor.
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
            // The policy's rate applies to a caller that may not state its own.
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

/// A descriptor that is not left out.
struct PlannedDescriptor<'a> {
    /// Its index in the call.
    position: usize,
    action: DescriptorAction,
    rate: Option<RequestRate>,
    part: RequestPart<'a>,
    matched: MatchedNames<'a>,
}

/// The limits or the rule that a descriptor matches, as [`Handle::matching_names`] lists them.
///
/// It stays empty if the plan cannot depend on it, because looking them up takes time.
#[derive(Default)]
struct MatchedNames<'a> {
    names: Vec<&'a str>,
}

impl MatchedNames<'_> {
    /// The most charges that the descriptor adds to a check. A limit is listed once for each of its
    /// windows, and each window is one charge.
    fn charges_max(&self) -> usize {
        self.names.len()
    }

    /// Whether the descriptor matches something, and all of that is among `replaced`.
    fn is_replaced(&self, replaced: &BTreeSet<&str>) -> bool {
        !self.names.is_empty() && self.names.iter().all(|name| replaced.contains(name))
    }
}

/// Adds a call to a batch, and returns where the outcome of each descriptor will be. A check is not
/// performed once `late_at` has passed.
pub(super) fn add(
    batch: &mut RequestBatch,
    call: &ParsedCall<'_>,
    access: &Access,
    context: &Context<'_>,
    late_at: Option<Timestamp>,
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
    // Adjustments and releases come before the check in the batch, so the check sees their effect.
    // Only the descriptors to check stay in `planned`.
    planned.retain(|descriptor| {
        let index = match descriptor.action {
            DescriptorAction::Check => return true,
            DescriptorAction::Amend(amend) => {
                batch.amend(handle, &descriptor.part, None, amend, None)
            }
            DescriptorAction::Release(permit) => access.release(batch, permit),
        };
        if let Some(rate) = descriptor.rate {
            batch.item_mut(index).set_rate(0, rate);
        }
        outcomes[descriptor.position] = OutcomeIndex::Request(index);
        false
    });

    // Only checks have a deadline. Adjustments and releases are performed however late they are,
    // because the proxy would not send them again. So are costs that were already spent.
    let late_at = late_at.filter(|_| !call.may_charge_retroactively());
    add_checks(batch, handle, &planned, late_at, &mut outcomes);
    outcomes
}

/// Whether this many descriptors can have more charges than fit into one check.
fn may_need_split(handle: &Handle, descriptors: usize) -> bool {
    descriptors * handle.limits().len() > CHARGES_MAX
}

/// Adds the descriptors as parts of as few checks as they fit into.
#[inline(always)]
fn add_checks(
    batch: &mut RequestBatch,
    handle: &Handle,
    planned: &[PlannedDescriptor<'_>],
    late_at: Option<Timestamp>,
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
        if let Some(late_at) = late_at {
            batch.item_mut(check).set_deadline(late_at);
        }

        for (part, descriptor) in together.iter().enumerate() {
            if let Some(rate) = descriptor.rate {
                batch.item_mut(check).set_rate(part, rate);
            }
            outcomes[descriptor.position] = OutcomeIndex::Part { check, part };
        }
    }
}

/// Applies the policy's `envoy.replaces`. For example, if the limit `vip` replaces `basic` and one
/// descriptor matches `vip`, another that matches only `basic` is left out.
///
/// A descriptor that is left out still replaces others. One that states its own rate neither
/// replaces nor is replaced.
fn remove_replaced(planned: &mut Vec<PlannedDescriptor<'_>>, handle: &Handle) {
    let by_policy = planned.iter().filter(|descriptor| descriptor.rate.is_none());
    let matched: BTreeSet<&str> =
        by_policy.flat_map(|planned| planned.matched.names.iter().copied()).collect();
    let replaced = handle.envoy.replaced_by(&matched);

    planned.retain(|descriptor| {
        descriptor.rate.is_some() || !descriptor.matched.is_replaced(&replaced)
    });
}

/// How many of the first descriptors the engine can decide together. At least one.
fn check_prefix_len(planned: &[PlannedDescriptor<'_>]) -> usize {
    let mut charges = 0;
    let fitting = planned.iter().take_while(|descriptor| {
        charges += descriptor.matched.charges_max();
        charges <= CHARGES_MAX
    });
    fitting.count().max(1)
}
