//! Parses `TOLL.RESERVE`, `TOLL.PROLONG`, `TOLL.SETTLE` and `TOLL.CANCEL`.

use tollkeeper_engine::reservation::{ReservationId, Step};
use tollkeeper_engine::time::Nanos;
use tollkeeper_policy::follow_up_amounts;
use tollkeeper_service::RequestBatch;

use crate::access::Access;

use super::check::{
    FIRST_PAIR, Pair, pairs, parse_meter, parse_number, unknown_meter, with_request,
};
use super::error::{ArgumentError, CommandError};
use super::parse::Arguments;
use super::queue::QueuedReply;
use super::reply::{Version, excerpt};

/// Adds a reservation to `batch`. The arguments are those of `TOLL.CHECK`, plus `@at_least` and
/// `@lease`.
pub(super) fn reserve(
    arguments: Arguments<'_>,
    access: &Access,
    batch: &mut RequestBatch,
    version: Version,
) -> Result<QueuedReply, CommandError> {
    let mut pairs: Vec<_> = pairs(arguments, FIRST_PAIR)?.collect();
    let minimums = take_amounts(&mut pairs, "@at_least")?;
    let lease = take_lease(&mut pairs)?;
    with_request(arguments, pairs.iter().copied(), access, batch, |batch, handle, request| {
        let at_least =
            handle.meters().minimums(&minimums).map_err(|meter| unknown_meter(handle, meter))?;
        Ok(QueuedReply::Check(batch.reserve(handle, &request, &at_least, lease, None), version))
    })
}

/// Adds a step that extends, finalizes or cancels a reservation to `batch`. `command` is in upper
/// case.
pub(super) fn update_reservation(
    command: &[u8],
    arguments: Arguments<'_>,
    access: &Access,
    batch: &mut RequestBatch,
    version: Version,
) -> Result<QueuedReply, CommandError> {
    let mut pairs: Vec<_> = pairs(arguments, 2)?.collect();
    let id = ReservationId::parse(arguments.get(1)).ok_or_else(|| {
        let found = excerpt(arguments.get(1));
        ArgumentError::ReservationId { found }
    })?;

    let named = if command == b"TOLL.CANCEL" { vec![] } else { take_amounts(&mut pairs, "@cost")? };
    let minimums =
        if command == b"TOLL.PROLONG" { take_amounts(&mut pairs, "@at_least")? } else { vec![] };
    let amounts =
        follow_up_amounts(&named, &minimums).map_err(|_| ArgumentError::MinimumWithoutCost)?;

    let (step, options) = match command {
        b"TOLL.CANCEL" => (Step::Cancel(id), "none"),
        b"TOLL.SETTLE" => (Step::Settle { id, amounts }, "@cost.METER"),
        _ => {
            let step = Step::Prolong { id, totals: amounts, lease: take_lease(&mut pairs)? };
            (step, "@cost.METER, @at_least.METER and @lease")
        }
    };
    if let Some((name, _)) = pairs.first() {
        return Err(
            ArgumentError::UnknownReservationOption { found: excerpt(name), options }.into()
        );
    }

    let meters = named.into_iter().map(|(name, _)| name.into()).collect();
    Ok(QueuedReply::Receipt(access.update_reservation(batch, step), meters, version))
}

/// Removes the pairs named `option` or `option.METER`, and returns their meters and amounts.
fn take_amounts<'a>(
    pairs: &mut Vec<Pair<'a>>,
    option: &'static str,
) -> Result<Vec<(&'a str, u64)>, ArgumentError> {
    let named = pairs.iter().filter_map(|(name, value)| Some((parse_meter(name, option)?, value)));
    let amounts = named.map(|(meter, value)| Ok((meter, parse_number(option, value)?))).collect();
    pairs.retain(|(name, _)| parse_meter(name, option).is_none());
    amounts
}

/// Removes and parses the `@lease` option, which is in milliseconds.
fn take_lease(pairs: &mut Vec<Pair<'_>>) -> Result<Option<Nanos>, ArgumentError> {
    let Some(at) = pairs.iter().position(|(name, _)| *name == b"@lease") else { return Ok(None) };
    Ok(Some(Nanos::from_millis(parse_number("@lease", pairs.remove(at).1)?)))
}
