//! The clients of the quota share scenario.
//!
//! A customer sends bursts of small checks to all nodes, with an occasional check for everything
//! that appears to remain. The log is thus asked for the very units that other nodes may have
//! admitted from their shares. The pause between bursts is often about as long as a share
//! suspension.

use tokio::sync::oneshot::error::TryRecvError;
use tollkeeper_cluster::Host;
use tollkeeper_engine::batch::{AppliedBatch, Command, CommandBatch, Outcome, SubmitError};
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::reservation::{Amount, Meter, ReservationTerms, Step, UnsettledAction};
use tollkeeper_engine::shares::{FlushWait, ShareHolderId, ShareHolderStep};
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Nanos, Now};

use super::clients::ReplyReceiver;
use super::invariants::shares::{Admission, AdmissionPosition};
use super::random::Random;
use super::share_limits::{self, OVERRIDE, ShareLimit};
use super::world::World;

/// The maximum number of customers at a time.
const CUSTOMERS: usize = 7;

pub(super) struct ShareClients {
    random: Random,
    customers: Vec<Customer>,
    /// The last key that was assigned.
    keys: u64,
    /// The key whose units were lost in a crash. Its customer stays active to see the write-off
    /// expire.
    written_off_key: u64,
    requests: Vec<PendingRequest>,
}

struct Customer {
    key: u64,
    limits: Vec<ShareLimit>,
    behavior: Behavior,
    visits_left: u64,
    /// The first tick and the end of the current or next burst.
    visit: (u64, u64),
}

#[derive(Clone, Copy, PartialEq)]
enum Behavior {
    None,
    /// Changes tier between requests, sometimes to an override.
    Tiers,
    /// Has its counters reset by an operator.
    Resets,
    Refunds,
    /// Takes the remaining units with a reservation instead of a check.
    Reserves,
}

struct PendingRequest {
    node: usize,
    boot: u64,
    called_at: u64,
    policy: u64,
    batch: CommandBatch,
    /// Whether to refund the check if it is allowed.
    is_refunded: bool,
    reply: ReplyReceiver,
}

impl ShareClients {
    pub(super) fn new(random: Random) -> Self {
        Self { random, customers: Vec::new(), keys: 0, written_off_key: 0, requests: Vec::new() }
    }

    pub(super) fn is_done(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn step(&mut self, world: &mut World, may_send: bool) {
        for mut request in core::mem::take(&mut self.requests) {
            match request.reply.try_recv() {
                Err(TryRecvError::Empty) if world.boot(request.node) == request.boot => {
                    self.requests.push(request)
                }
                answer => self.on_reply(
                    world,
                    request,
                    answer.unwrap_or(Err(SubmitError::UnknownOutcome)),
                ),
            }
        }
        if !may_send {
            return;
        }
        for mut customer in core::mem::take(&mut self.customers) {
            self.visit(world, &mut customer);
            self.customers.extend((customer.visits_left > 0).then_some(customer));
        }
        if self.customers.len() < CUSTOMERS && self.random.chance_per_mille(10) {
            let customer = self.new_customer(world.tick);
            self.customers.push(customer);
        }
        // Nearly every request charges `Total`. Forgive its write-offs, or their bound would send
        // all requests to the log for the rest of the run.
        if world.tick.is_multiple_of(200)
            && let Some(node) = world.random_running_node(&mut self.random)
            && world
                .running_node(node)
                .host
                .state()
                .share_registry()
                .write_off_count(ShareLimit::Total.id())
                > 2
        {
            let forgive = ShareHolderStep::Forgive(ShareLimit::Total.id());
            drop(
                world
                    .running_node(node)
                    .cluster_node
                    .share_holder
                    .submit_step(ShareHolderId(0), forgive),
            );
        }
        for (share_limit, times) in
            [(ShareLimit::Flooded, 30), (ShareLimit::Subtracted, 2), (ShareLimit::Refunded, 3)]
        {
            if self.random.chance_per_mille(times) {
                self.keys += 1;
                self.check(
                    world,
                    (&[share_limit], self.keys, 0),
                    Some(5),
                    share_limit != ShareLimit::Flooded,
                );
            }
        }
    }

    fn new_customer(&mut self, tick: u64) -> Customer {
        let share_limits: [&[ShareLimit]; 6] = [
            &[ShareLimit::Bucket],
            &[ShareLimit::Bucket],
            &[ShareLimit::Sliding],
            &[ShareLimit::Fixed],
            &[ShareLimit::Calendar],
            &[ShareLimit::Sliding, ShareLimit::Bucket, ShareLimit::Fixed],
        ];
        let behaviors = [
            Behavior::None,
            Behavior::None,
            Behavior::Tiers,
            Behavior::Resets,
            Behavior::Refunds,
            Behavior::Reserves,
        ];
        let (share_limits, behavior) =
            (self.random.pick(&share_limits).unwrap(), self.random.pick(&behaviors).unwrap());
        self.keys += 1;
        let visits_left =
            if share_limits == [ShareLimit::Calendar] { 2 } else { self.random.between(3, 9) };
        Customer {
            key: self.keys,
            limits: share_limits.to_vec(),
            behavior,
            visits_left,
            visit: (tick, tick + 40),
        }
    }

    /// Sends the customer's requests for this tick, or schedules its next burst.
    fn visit(&mut self, world: &mut World, customer: &mut Customer) {
        let (from, to) = customer.visit;
        if world.tick >= to {
            let suspension_ticks = world.lease().suspension_duration().get() / 1_000_000;
            let pauses = [
                self.random.between(suspension_ticks - 40, suspension_ticks + 10),
                self.random.between(50, 900),
            ];
            let from = to + self.random.pick(&pauses).unwrap();
            customer.visit = (from, from + 40);
            customer.visits_left -= u64::from(customer.key != self.written_off_key);
        }
        if !(from..to).contains(&world.tick) {
            return;
        }
        let tier = match customer.behavior {
            Behavior::Tiers => self.random.pick(&[0, 0, 1, 1, 1, 2, OVERRIDE]).unwrap(),
            _ => 0,
        };
        let target = (&customer.limits[..], customer.key, tier);
        if self.random.chance_per_mille(200) {
            let cost = self.random.between(1, if tier == 1 { 30 } else { 2 });
            self.check(world, target, Some(cost), customer.behavior == Behavior::Refunds);
        }
        if self.random.chance_per_mille(60) {
            match customer.behavior {
                Behavior::Reserves => self.reserve(world, target),
                _ => self.check(world, target, None, false),
            }
        }
        if customer.behavior == Behavior::Resets
            && self.random.chance_per_mille(20)
            && let Some((node, charges)) = self.resolve(world, target, 0)
        {
            self.amend(world, node, charges, Amend::Set(0));
        }
    }

    /// Picks a node, and resolves the charges with that node's policy and time.
    fn resolve(
        &mut self,
        world: &World,
        (share_limits, key, tier): RequestTarget<'_>,
        cost: u64,
    ) -> Option<(usize, Vec<Charge>)> {
        let node = world.random_running_node(&mut self.random)?;
        let (policy, now) = (world.policy_at(node), world.running_node(node).now()?);
        Some((
            node,
            share_limits
                .iter()
                .map(|share_limit| share_limit.charge((key, tier), cost, policy, now))
                .collect(),
        ))
    }

    /// Tries the node's share, and then the log. Without a `cost`, requests about as much as the
    /// node sees remaining.
    fn check(
        &mut self,
        world: &mut World,
        target: RequestTarget<'_>,
        cost: Option<u64>,
        is_refunded: bool,
    ) {
        let Some((node, mut charges)) = self.resolve(world, target, 0) else { return };
        let (up, policy, mut readings) =
            (world.running_node(node), world.policy_at(node), Vec::new());
        let (state, now) = (up.host.state(), up.now().unwrap());
        let cost = cost.unwrap_or_else(|| {
            // A real node has had years to advance the table's horizon, but a run may start just
            // before it.
            state.table().advance_to(now);
            state
                .peek(&charges, &state.table().pin(), &mut DecisionClock::at(now), &mut readings)
                .unwrap();
            let left = readings.iter().map(|reading| reading.remaining()).min().unwrap();
            left.saturating_sub(self.random.pick(&[0, 0, 0, 0, 2, 6, 9]).unwrap()).max(1)
        });
        if target.0[0] < ShareLimit::Total && !is_refunded {
            charges.push(ShareLimit::Total.charge((0, 0), 0, policy, now));
        }
        charges.iter_mut().for_each(|charge| charge.cost = cost);
        let Some(decision) =
            up.cluster_node.share_holder.try_allow(&charges, policy, now, &mut readings)
        else {
            let commands = vec![Command::Check { charges: charges.len() as u16, id: None }];
            return self.send(
                world,
                node,
                CommandBatch { commands, charges, ..CommandBatch::default() },
                is_refunded,
            );
        };
        let position =
            AdmissionPosition { at: up.cluster_node.proposals.applied().now, position: None };
        world.tally.from_share += 1;
        self.record_admission(
            world,
            (&charges, policy, world.nanos()),
            position,
            is_refunded.then_some(decision.now),
        );
        if target.0 == [ShareLimit::Bucket] && !is_refunded && world.on_share_admission(node) {
            self.written_off_key = target.1;
        }
    }

    fn reserve(&mut self, world: &mut World, target: RequestTarget<'_>) {
        let Some((node, charges)) = self.resolve(world, target, 0) else { return };
        let terms = vec![ReservationTerms::plain(0, 1, UnsettledAction::Kept); charges.len()];
        let amounts = vec![Amount { meter: Meter(1), amount: 1000, at_least: 1 }];
        let steps = vec![Step::Reserve { amounts, terms, lease: Some(Nanos::from_millis(50)) }];
        let commands = vec![Command::Reservation { charges: charges.len() as u16, id: None }];
        self.send(
            world,
            node,
            CommandBatch { commands, charges, steps, ..CommandBatch::default() },
            false,
        );
    }

    fn amend(&mut self, world: &World, node: usize, charges: Vec<Charge>, amend: Amend) {
        let commands = vec![Command::Amend { charges: charges.len() as u16, amend, id: None }];
        self.send(
            world,
            node,
            CommandBatch { commands, charges, ..CommandBatch::default() },
            false,
        );
    }

    fn send(&mut self, world: &World, node: usize, batch: CommandBatch, is_refunded: bool) {
        let reply = submit(world, node, &batch, world.policy_at(node), None);
        let (boot, called_at, policy) = (world.boot(node), world.nanos(), world.policy_at(node));
        self.requests.push(PendingRequest {
            node,
            boot,
            called_at,
            policy,
            batch,
            is_refunded,
            reply,
        });
    }

    /// Reports an admission to the oracle, and refunds it if `refunded_from` gives the time of the
    /// charge.
    fn record_admission(
        &mut self,
        world: &mut World,
        (charges, policy, called_at): (&[Charge], u64, u64),
        position: AdmissionPosition,
        refunded_from: Option<Now>,
    ) {
        world.tally.allowed += 1;
        let mut oracle = world.oracle.lock().unwrap();
        let words = [9, position.at.time.as_nanos(), charges[0].key.short(), charges[0].cost];
        oracle.record_event(|| format!("admitted {position:?}: {:?}", charges[0]), &words);
        let shares =
            if position.position.is_none() { share_limits::shares(policy) } else { Vec::new() };
        for &charge in charges {
            let (replied_at, is_refunded) = (world.nanos(), refunded_from.is_some());
            let share = shares
                .iter()
                .find(|share| share.limit == charge.limit)
                .map_or(0, |share| share.units);
            oracle.shares.record_admission(Admission {
                charge,
                position,
                called_at,
                replied_at,
                share,
                is_refunded,
            });
        }
        drop(oracle);
        if let (Some(now), Some(node)) =
            (refunded_from, world.random_running_node(&mut self.random))
            // While share holders leave after a policy change, a refund searches only one
            // sub-window.
            && (charges[0].limit != ShareLimit::Refunded.id() || world.policy_at(node) == policy)
        {
            let amend = match charges[0] {
                Charge { limit, cost, .. } if limit == ShareLimit::Subtracted.id() => {
                    Amend::Subtract(cost)
                }
                Charge { cost: units, .. } => Amend::refund(units, now.time),
            };
            self.amend(world, node, charges.to_vec(), amend);
        }
    }

    fn on_reply(
        &mut self,
        world: &mut World,
        mut request: PendingRequest,
        answer: Result<AppliedBatch, SubmitError>,
    ) {
        let PendingRequest { node, called_at, is_refunded, .. } = request;
        let (command, charges) = (request.batch.commands[0], &mut request.batch.charges);
        let is_up = world.boot(node) == request.boot;
        let AppliedBatch { outcomes, position, .. } = match answer {
            Ok(applied) => applied,
            // These charges are the same under every policy, so they can be sent again.
            Err(SubmitError::StalePolicy)
                if is_up
                    && matches!(command, Command::Amend { .. })
                    && charges[0].limit == ShareLimit::Subtracted.id() =>
            {
                return self.send(world, node, request.batch, false);
            }
            Err(SubmitError::UnknownOutcome) => {
                return world.oracle.lock().unwrap().shares.record_in_doubt(charges);
            }
            Err(_) => return,
        };
        match outcomes.list[0] {
            Outcome::AwaitingFlush(flush_wait) if is_up => {
                world.tally.flush_waits += 1;
                request.reply =
                    submit(world, node, &request.batch, request.policy, Some(flush_wait));
                self.requests.push(request);
            }
            Outcome::Decided(decision) if decision.verdict == Verdict::Allow => {
                if let Some(receipt) = outcomes.receipt(0) {
                    charges.iter_mut().for_each(|charge| charge.cost = receipt.amount(Meter(1)));
                }
                let order = AdmissionPosition { at: outcomes.now, position: Some(position) };
                self.record_admission(
                    world,
                    (charges, request.policy, called_at),
                    order,
                    is_refunded.then_some(outcomes.now),
                );
            }
            Outcome::Decided(_) => {
                world.tally.denied += 1;
                world.oracle.lock().unwrap().shares.record_denial(charges[0], world.nanos());
            }
            Outcome::Amended(_) if charges[0].limit == ShareLimit::Refunded.id() => {
                let used = outcomes.readings(0)[0].fill.used().unwrap();
                world.oracle.lock().unwrap().shares.used_after_refunds += used;
            }
            _ => {}
        }
    }
}

/// The limits, key and tier of a request.
type RequestTarget<'a> = (&'a [ShareLimit], u64, usize);

fn submit(
    world: &World,
    node: usize,
    batch: &CommandBatch,
    policy: u64,
    flush_wait: Option<FlushWait>,
) -> ReplyReceiver {
    world.running_node(node).cluster_node.share_holder.submit(batch, policy, None, flush_wait)
}
