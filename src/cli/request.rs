//! The arguments that describe a request, and their conversion to a check in the binary protocol.

use std::net::IpAddr;
use std::sync::Arc;

use clap::Args;
use serde::de::DeserializeOwned;
use tollkeeper_protocol::client::{
    CheckArgs, Client, ClientError, Description, Handle, Trailers, text_file,
};
use tollkeeper_protocol::request::Form;
use tollkeeper_protocol::status::SlotUse;
use tollkeeper_protocol::trailer::{REQUEST_ID_BYTES_MAX, Trailer};

use crate::frontends::effects::Effects;
use crate::policy::{REQUESTS, parse_amount};

use super::argument_error::ArgumentError;
use super::connection::{CommandError, ServerArgs};

/// The request to check, and the server to send it to.
#[derive(Args)]
pub(super) struct RequestArgs {
    /// Name of the API in the server's policy
    api: String,
    /// Method and path, such as "POST /v1/images" (a path alone means GET), or the name of a class
    #[arg(value_name = "\"METHOD PATH\"|CLASS")]
    target: RouteOrClass,
    /// Request attributes, such as team=t1. Use `@FILE` to read a value from a file, `@-` to read
    /// it from standard input, and `@@x` for a literal `@x`
    #[arg(value_name = "NAME=VALUE")]
    attributes: Vec<Attribute>,
    #[command(flatten)]
    server: ServerArgs,
    /// Print JSON instead of text, one object per line
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub(super) struct IdempotencyKeyArg {
    /// Idempotency key of up to 255 bytes, such as a UUID. A request that is retried with the same
    /// key is charged only once
    #[arg(long, value_name = "ID", value_parser = parse_request_id)]
    pub(super) request_id: Option<String>,
}

fn parse_request_id(text: &str) -> Result<String, ArgumentError> {
    let fits = (1..=REQUEST_ID_BYTES_MAX).contains(&text.len());
    fits.then(|| text.to_owned()).ok_or(ArgumentError::RequestId)
}

impl IdempotencyKeyArg {
    /// Returns the trailer that carries the idempotency key, which is empty if none was given.
    pub(super) fn trailer(&self) -> Trailer<'_> {
        Trailer {
            request_id: self.request_id.as_deref().unwrap_or_default().as_bytes(),
            charged_wall_nanos: None,
        }
    }
}

#[derive(Args)]
pub(super) struct Costs {
    /// Units to charge [default: 1 on the meter `requests`]. Repeat for several meters: --cost 1
    /// --cost tokens=500 --cost file_bytes=10MB
    #[arg(long = "cost", value_name = "N|METER=N", allow_negative_numbers = true)]
    costs: Vec<Cost>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RouteOrClass {
    Route { method: String, path: String },
    Class(String),
}

impl std::str::FromStr for RouteOrClass {
    type Err = ArgumentError;

    fn from_str(text: &str) -> Result<Self, ArgumentError> {
        let text = text.trim();
        let (method, path) = match text.split_once(char::is_whitespace) {
            Some((method, path)) => (method, path.trim_start()),
            None if text.starts_with('/') => ("GET", text),
            None if text.is_empty() => return Err(ArgumentError::Empty),
            None if text.contains('=') => return Err(ArgumentError::MissingRoute),
            None => return Ok(Self::Class(text.to_owned())),
        };
        if !path.starts_with('/') {
            return Err(ArgumentError::Path(path.to_owned()));
        }
        Ok(Self::Route { method: method.to_ascii_uppercase(), path: path.to_owned() })
    }
}

/// A `NAME=VALUE` argument.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Attribute {
    pub(super) name: String,
    pub(super) value: String,
}

impl std::str::FromStr for Attribute {
    type Err = ArgumentError;

    fn from_str(text: &str) -> Result<Self, ArgumentError> {
        match text.split_once('=') {
            Some((name, value)) if !name.is_empty() => {
                Ok(Self { name: name.to_owned(), value: read_value(value)? })
            }
            _ => Err(ArgumentError::NotAPair),
        }
    }
}

/// Expands `@FILE`, `@-` and `@@x`. Removes trailing line breaks from text that was read.
fn read_value(value: &str) -> Result<String, ArgumentError> {
    let read = match value.strip_prefix('@') {
        None => return Ok(value.to_owned()),
        Some(rest) if rest.starts_with('@') => return Ok(rest.to_owned()),
        Some("-") => text_file::read_from(std::io::stdin()),
        Some(path) => text_file::read(path),
    };
    let text = read.map_err(|error| ArgumentError::UnreadableValue(value.to_owned(), error))?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// An `N` or `METER=N` argument. The default meter is `requests`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Cost {
    pub(super) meter: String,
    pub(super) units: u64,
}

impl std::str::FromStr for Cost {
    type Err = ArgumentError;

    fn from_str(text: &str) -> Result<Self, ArgumentError> {
        let (meter, units) = text.split_once('=').unwrap_or((REQUESTS, text));
        Ok(Self { meter: meter.to_owned(), units: parse_amount(meter, units)? })
    }
}

/// A connection and a validated request that is ready to send.
pub(super) struct CheckSender {
    pub(super) client: Client,
    pub(super) handle: Handle,
    pub(super) args: CheckArgs,
    pub(super) json: bool,
    /// Set if the request carries a trailer. Also receives the trailer of the response.
    pub(super) trailers: Option<Arc<Trailers>>,
}

impl CheckSender {
    pub(super) fn with_id(self, id: &IdempotencyKeyArg) -> Self {
        if id.request_id.is_some() { self.with_trailer(id.trailer()) } else { self }
    }

    pub(super) fn with_trailer(self, trailer: Trailer<'_>) -> Self {
        let trailers = Trailers::new(trailer);
        Self { args: self.args.trailers(&trailers), trailers: Some(trailers), ..self }
    }

    /// Takes the effects from the last response's trailer. Returns the default if there are none.
    pub(super) fn take_effects(&self) -> Effects {
        self.trailers.as_deref().map(take_fields).unwrap_or_default()
    }

    /// Calls `send` with `args`, and returns the outcome with the fields of the response's trailer.
    ///
    /// Only a request with a trailer gets one, so JSON output adds an empty trailer if needed.
    pub(super) async fn send_for_trailer<T, Fields: DeserializeOwned + Default>(
        &self,
        args: &CheckArgs,
        send: impl AsyncFnOnce(&CheckArgs) -> Result<T, ClientError>,
    ) -> (Result<T, ClientError>, Fields) {
        if self.json && self.trailers.is_none() {
            let trailers = Trailers::new(Trailer::default());
            let outcome = send(&args.clone().trailers(&trailers)).await;
            return (outcome, take_fields(&trailers));
        }
        let outcome = send(args).await;
        (outcome, self.trailers.as_deref().map(take_fields).unwrap_or_default())
    }
}

fn take_fields<Fields: DeserializeOwned + Default>(trailers: &Trailers) -> Fields {
    trailers.take_answer().and_then(|json| serde_json::from_str(&json).ok()).unwrap_or_default()
}

impl RequestArgs {
    /// Connects to the server, prepares a handle, and validates the attributes and costs against
    /// it.
    pub(super) async fn prepare(&self, costs: &Costs) -> Result<CheckSender, CommandError> {
        let client = self.server.connect().await?;
        let class = match &self.target {
            RouteOrClass::Route { .. } => None,
            RouteOrClass::Class(class) => Some(class.as_str()),
        };
        let handle = client.prepare(&self.api, class).await?;

        let description = handle.description();
        let mut args =
            self.fill_slots(&description).map_err(CommandError::BadArgument)?.form(Form::FULL);
        check_meters(&costs.costs, &description).map_err(CommandError::BadArgument)?;
        for Cost { meter, units } in &costs.costs {
            args = args.cost(meter.clone(), *units);
        }
        Ok(CheckSender { client, handle, args, json: self.json, trailers: None })
    }

    /// Returns the first attribute whose value looks like a wildcard or an IP network.
    pub(super) fn pattern_attribute(&self) -> Option<&str> {
        let is_network = |value: &str| {
            value.split_once('/').is_some_and(|(address, _)| address.parse::<IpAddr>().is_ok())
        };
        let mut attributes = self.attributes.iter();
        let found =
            attributes.find(|Attribute { value, .. }| value.contains('*') || is_network(value));
        found.map(|attribute| attribute.name.as_str())
    }

    /// Assigns the attributes to the slots of `description`.
    ///
    /// An unused attribute is an error, because it is probably a typo. The frontends ignore such
    /// attributes, because a gateway sends all that it has.
    fn fill_slots(&self, description: &Description) -> Result<CheckArgs, ArgumentError> {
        let mut args = CheckArgs::new();
        if let RouteOrClass::Route { method, path } = &self.target {
            args = args.value("method", method.as_str()).value("path", path.as_str());
        }

        let slots: Vec<&str> = description
            .slots
            .iter()
            .filter(|slot| slot.usage != SlotUse::Route)
            .map(|slot| slot.name.as_str())
            .collect();

        for (index, Attribute { name, value }) in self.attributes.iter().enumerate() {
            if !slots.contains(&name.as_str()) {
                return Err(match parse_amount(name, value) {
                    Ok(_) if description.meter(name).is_some() => {
                        ArgumentError::CostAsAttribute(format!("{name}={value}"))
                    }
                    Ok(_) if name == "cost" => ArgumentError::CostAsAttribute(value.clone()),
                    _ => ArgumentError::unused_name("attribute", name, &slots),
                });
            }
            if self.attributes[..index].iter().any(|before| before.name == *name) {
                return Err(ArgumentError::DuplicateAttribute(name.clone()));
            }
            args = args.value(name.clone(), value.as_str());
        }
        Ok(args)
    }
}

impl Costs {
    pub(super) const fn none() -> Self {
        Self { costs: Vec::new() }
    }

    pub(super) fn as_object(&self) -> serde_json::Map<String, serde_json::Value> {
        self.costs.iter().map(|cost| (cost.meter.clone(), cost.units.into())).collect()
    }
}

/// Fails if a meter is unknown or occurs twice. The client library ignores unknown meters, but on
/// the command line they are probably typos.
pub(super) fn check_meters(costs: &[Cost], description: &Description) -> Result<(), ArgumentError> {
    let meters: Vec<&str> = description.meters.iter().map(String::as_str).collect();
    for (index, Cost { meter, .. }) in costs.iter().enumerate() {
        if description.meter(meter).is_none() {
            return Err(ArgumentError::unused_name("meter", meter, &meters));
        }
        if costs[..index].iter().any(|before| before.meter == *meter) {
            return Err(ArgumentError::DuplicateCost(meter.clone()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tollkeeper_protocol::client::SlotDescription;
    use tollkeeper_protocol::status::WhenUnavailable;

    use super::*;

    #[test]
    fn a_target_with_a_space_or_a_leading_slash_is_a_request_and_others_are_classes() {
        let route = |method: &str, path: &str| {
            Some(RouteOrClass::Route { method: method.into(), path: path.into() })
        };
        assert_eq!("POST /v1/images".parse().ok(), route("POST", "/v1/images"));
        assert_eq!("post  /v1/a b".parse().ok(), route("POST", "/v1/a b"));
        assert_eq!("/v1/images?x=1".parse().ok(), route("GET", "/v1/images?x=1"));
        assert_eq!("images_post".parse().ok(), Some(RouteOrClass::Class("images_post".into())));
        assert!(
            "POST v1/images"
                .parse::<RouteOrClass>()
                .unwrap_err()
                .to_string()
                .contains("`v1/images`")
        );
        assert!(" ".parse::<RouteOrClass>().is_err());
    }

    #[test]
    fn attributes_and_costs_are_split_at_the_first_equals_sign() {
        let attribute = Attribute { name: "team".into(), value: "a=b".into() };
        assert_eq!("team=a=b".parse().ok(), Some(attribute));
        assert!("team".parse::<Attribute>().is_err() && "=t".parse::<Attribute>().is_err());
        // Once, a value of `-` made every command wait for standard input.
        for (text, value) in [("team=-", "-"), ("team=@@-", "@-")] {
            assert_eq!(
                text.parse().ok(),
                Some(Attribute { name: "team".into(), value: value.into() })
            );
        }
        assert_eq!("5".parse().ok(), Some(Cost { meter: REQUESTS.into(), units: 5 }));
        assert_eq!("up=0".parse().ok(), Some(Cost { meter: "up".into(), units: 0 }));
        let megabyte = Cost { meter: "up_bytes".into(), units: 1_000_000 };
        assert_eq!("up_bytes=1MB".parse().ok(), Some(megabyte));
        for wrong in ["", "-1", "up=", "up=x", "9007199254740993"] {
            assert!(wrong.parse::<Cost>().is_err(), "{wrong}");
        }
    }

    fn description(slots: &[(&str, SlotUse)], meters: &[&str]) -> Description {
        let slot = |(name, usage): &(&str, SlotUse)| SlotDescription {
            name: (*name).to_owned(),
            usage: *usage,
            required: false,
        };
        Description {
            handle: 1,
            layout: 1,
            policy_version: 1,
            api: "media".into(),
            class: String::new(),
            when_unavailable: WhenUnavailable::Allow,
            counts_reports: false,
            denied_status: 429,
            slots: slots.iter().map(slot).collect(),
            meters: meters.iter().map(ToString::to_string).collect(),
            limits: Vec::new(),
            headers: Vec::new(),
            static_headers: Vec::new(),
        }
    }

    #[test]
    fn an_unknown_attribute_or_meter_is_an_error_that_lists_the_known_ones() {
        let description = description(
            &[("method", SlotUse::Route), ("team", SlotUse::Key), ("request_id", SlotUse::Text)],
            &["requests", "up"],
        );
        let values = |attributes: &[&str]| {
            let args = RequestArgs {
                api: "media".into(),
                target: RouteOrClass::Class("read".into()),
                attributes: attributes.iter().map(|text| text.parse().unwrap()).collect(),
                server: ServerArgs::default(),
                json: false,
            };
            args.fill_slots(&description).map(|_| ())
        };
        values(&["team=t1", "request_id=r"]).unwrap();
        assert_eq!(
            values(&["taem=t1"]).unwrap_err().to_string(),
            "no limit reads the attribute `taem`; did you mean `team`? \
             (the attributes are team, request_id)"
        );
        assert!(values(&["method=GET"]).is_err());
        assert_eq!(
            values(&["team=a", "team=b"]).unwrap_err().to_string(),
            "attribute `team` is given twice"
        );

        let costs = |costs: &[&str]| {
            let costs: Vec<Cost> = costs.iter().map(|text| text.parse().unwrap()).collect();
            check_meters(&costs, &description)
        };
        costs(&["3", "up=3"]).unwrap();
        assert_eq!(
            costs(&["down=3"]).unwrap_err().to_string(),
            "no limit reads the meter `down` (the meters are requests, up)"
        );
        assert!(costs(&["up=3", "up=4"]).is_err());
    }
}
