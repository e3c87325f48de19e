//! The fast path for a *plain check*: a CHECK without flags, which gets a terse response. Most
//! frames are plain checks. The fast path gives the same responses as the slow path, and leaves all
//! errors to the slow path.
//!
//! | Plain check | Resolved by | Decided as |
//! | --- | --- | --- |
//! | standalone; one limit on one attribute, default cost | [`SingleLimit`] | a [`DirectCheck`] |
//! | standalone; any other | [`Handle::resolve_fast`] or [`Handle::resolve`] | a [`DirectCheck`] |
//! | cluster; one limit on one attribute, default cost | [`SingleLimit`] | an item of [`Requests`] |
//!
//! A [`DirectCheck`] does not copy its values. If they are needed later, for a log line or because
//! the table is full, they are decoded again from the input.

use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{self as policy, Handle, Permissions, SingleLimit};
use tollkeeper_protocol::codec::Sparse;
use tollkeeper_protocol::limits::{FRAME_BYTES_MAX, METERS_MAX};
use tollkeeper_protocol::request::{self, Check, Form};
use tollkeeper_protocol::response::{Provenance, Terse};
use tollkeeper_protocol::{Flags, Message, Op, Permit, next_frame};
use tollkeeper_service::{
    DirectCheck, DirectChecks, DirectOutcome, DirectRequest, Intent, LogPosition, Requests,
};

use crate::access::Access;
use crate::binary::convert;

use super::SessionContext;
use super::plain_check::{PlainCheck, decode};
use super::queue::{QueuedReply, ReplyQueue, ReplySource};
use super::values::{collect_costs, with_values};

/// A handle whose layout is current, and which the client may use for checks. It is cached, because
/// the checks of one read usually share a handle.
#[derive(Clone, Copy)]
pub(super) struct AuthorizedHandle<'w> {
    number: u32,
    layout: u64,
    handle: &'w Handle,
    is_overridden: bool,
    /// The result of [`Handle::single_limit`], or `None` if the handle has overrides.
    single_limit: Option<&'w SingleLimit>,
}

pub(super) struct ParsedChecks {
    pub(super) frames: usize,
    pub(super) bytes: usize,
}

impl<'w, F: FnMut() -> Now> SessionContext<'w, F> {
    /// Queues the plain checks at the start of `input`, up to `frames_max`.
    #[inline(never)]
    pub(super) fn parse_plain_checks(
        &mut self,
        access: &Access,
        queue: &mut ReplyQueue,
        input: &[u8],
        frames_max: usize,
    ) -> ParsedChecks {
        let mut frames = 0;
        let mut rest = input;
        while frames < frames_max
            && let Ok(Some((frame, bytes))) = next_frame(rest, FRAME_BYTES_MAX)
            && self.parse_plain_check(access, queue, frame.header.call, frame.message())
        {
            frames += 1;
            rest = &rest[bytes..];
        }
        ParsedChecks { frames, bytes: input.len() - rest.len() }
    }

    /// Queues `message` if it is a plain check. Returns false, having queued nothing, if it needs
    /// the slow path.
    #[inline(always)]
    pub(super) fn parse_plain_check(
        &mut self,
        access: &Access,
        queue: &mut ReplyQueue,
        call_id: u64,
        message: Message<'_>,
    ) -> bool {
        if message.op != Op::CHECK || message.flags != Flags::default() {
            return false;
        }
        let Some(source) = self.resolve_plain(access, queue, message) else { return false };
        queue.replies.push(QueuedReply { call_id, source, op: Op::CHECK });
        true
    }

    #[inline(always)]
    fn resolve_plain(
        &mut self,
        access: &Access,
        queue: &mut ReplyQueue,
        message: Message<'_>,
    ) -> Option<ReplySource> {
        let Some(Check { handle: number, layout, values, .. }) =
            Check::plain(&message, request::Intent::Charge)
        else {
            return self.resolve_with_costs(access, &mut queue.direct, message.body);
        };

        let authorized = self.authorized_handle(access, number, layout, &values)?;
        let Some(single_limit) = authorized.single_limit else {
            let check = self.resolve_values(&mut queue.direct, authorized, values, &[])?;
            return Some(self.direct_source(number, check, message.body));
        };

        let value = values.value(usize::from(single_limit.slot))?;
        let key = single_limit.key(value);
        if self.stores_requests {
            // The request keeps its value, because the policy may change while it waits for the
            // log.
            let at = queue.requests.check_one(authorized.handle, single_limit, key, value);
            self.decider.prefetch(&queue.requests, at, self.view);
            return Some(ReplySource::Request {
                index: at as u32,
                form: Form::TERSE,
                no_reply: false,
            });
        }
        Some(self.direct_source(number, queue.direct.add_one(single_limit, key), message.body))
    }

    /// Records where `body` is. It must be a subslice of `self.input`.
    #[inline(always)]
    fn direct_source(&self, handle: u32, check: DirectCheck, body: &[u8]) -> ReplySource {
        let body_offset = (body.as_ptr().addr() - self.input.as_ptr().addr()) as u32;
        ReplySource::Direct(PlainCheck {
            handle,
            check,
            body_offset,
            body_bytes: body.len() as u32,
        })
    }

    /// Looks up and authorizes a handle, and caches it for the next check. Returns `None` if the
    /// slow path has an error to report, or must keep the check's values for a watcher.
    #[inline(always)]
    fn authorized_handle(
        &mut self,
        access: &Access,
        number: u32,
        layout: u64,
        values: &Sparse<'_>,
    ) -> Option<AuthorizedHandle<'w>> {
        if self.last_handle.is_none_or(|last| (last.number, last.layout) != (number, layout)) {
            if self.is_watched && self.decider.service.tail().try_divert_check() {
                return None;
            }
            let loaded = self.view.loaded;
            let handle = loaded.policy.handle(number).filter(|handle| handle.layout() == layout)?;
            if !access.has_permission(Permissions::CHECK) || !access.allows_api(handle) {
                return None;
            }
            let is_overridden = loaded.is_overridden(number);
            let single_limit = handle.single_limit().filter(|_| !is_overridden);
            self.last_handle =
                Some(AuthorizedHandle { number, layout, handle, is_overridden, single_limit });
        }
        self.last_handle
            .filter(|authorized| values.presence() >> authorized.handle.slots().len() == 0)
    }

    #[inline(always)]
    fn resolve_values(
        &mut self,
        checks: &mut DirectChecks,
        AuthorizedHandle { handle, is_overridden, .. }: AuthorizedHandle<'_>,
        values: Sparse<'_>,
        costs: &[u64],
    ) -> Option<DirectCheck> {
        if self.stores_requests {
            return None;
        }

        let value = move |slot| values.value(usize::from(slot));
        if !is_overridden
            && let Some(check) =
                self.decider.resolve_fast(checks, handle, value, costs, self.clock.now())
        {
            return Some(check);
        }
        self.resolve_any(checks, handle, values, costs)
    }

    #[inline(never)]
    fn resolve_any(
        &mut self,
        checks: &mut DirectChecks,
        handle: &Handle,
        values: Sparse<'_>,
        costs: &[u64],
    ) -> Option<DirectCheck> {
        let context = self.view.loaded.context(self.clock.now());
        let resolve = |values: &[Option<&[u8]>]| {
            let request = policy::Request { values, costs };
            self.decider.resolve_direct(checks, handle, &request, &context)
        };
        with_values(handle, &values, resolve).ok()?
    }

    #[inline(never)]
    fn resolve_with_costs(
        &mut self,
        access: &Access,
        checks: &mut DirectChecks,
        body: &[u8],
    ) -> Option<ReplySource> {
        if self.stores_requests {
            return None;
        }
        let Check { handle: number, layout, costs: named, values, .. } = decode(body)?;
        let authorized = self.authorized_handle(access, number, layout, &values)?;
        let mut costs = [0; METERS_MAX];
        let costs = collect_costs(named, authorized.handle, &mut costs).ok()?;
        let check = self.resolve_values(checks, authorized, values, costs)?;
        Some(self.direct_source(number, check, body))
    }

    /// Decides a plain check and calls `f` with the result. Returns `None`, having charged nothing,
    /// if the table refuses the check.
    #[inline(always)]
    pub(super) fn decide_plain(
        &mut self,
        checks: &mut DirectChecks,
        plain: &PlainCheck,
        f: impl FnOnce(Terse, Option<Permit>),
    ) -> Option<()> {
        let policy = &self.view.loaded.policy;
        let input = self.input;
        let handle = match self.last_handle {
            Some(last) if last.number == plain.handle => last.handle,
            _ => policy.handle(plain.handle)?,
        };
        let with_request = move |_, f: &mut dyn FnMut(&policy::Request<'_>)| {
            plain.with_request(input, handle, f);
        };

        self.decider.decide_direct(
            checks,
            DirectRequest { check: plain.check, handle, with_request: &with_request },
            self.view,
            self.clock,
            #[inline(always)]
            |DirectOutcome { verdict, binding, retry, permit, is_local, now }| {
                let position = if is_local { Provenance::LOCAL_POSITION } else { 0 };
                let here = LogPosition { index: 0, position, now };
                let terse = Terse {
                    decision: convert::verdict(verdict),
                    unmatched: false,
                    failed_open: is_local && verdict == Verdict::Allow,
                    binding,
                    retry: convert::retry(retry),
                    provenance: convert::provenance(policy.version(), here),
                };
                f(terse, permit.map(convert::permit));
            },
        )
    }

    /// Moves a plain check to the slow path, and returns its index in `requests`.
    #[cold]
    pub(super) fn add_plain(&mut self, requests: &mut Requests, plain: PlainCheck) -> usize {
        let at = requests.len();
        // The handle exists, because the check was parsed under the same policy.
        if let Some(handle) = self.view.loaded.policy.handle(plain.handle) {
            plain.with_request(self.input, handle, |request| {
                requests.check(handle, request, Intent::Charge)
            });
            // A failure is recorded in the item.
            let _ = self.decider.resolve(requests, at, self.view);
        }
        at
    }
}
