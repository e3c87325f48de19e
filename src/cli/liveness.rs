//! Distinguishes a slow admin request from an unresponsive server.
//!
//! No fixed timeout suits both: a snapshot or a change can take minutes, but a hung server should
//! be reported in seconds. While a response is pending, this transport probes `/livez` on a second
//! connection to the same server, and each successful probe resets the timeout. A request's own
//! deadline holds whatever the probes say.

use std::time::{Duration, Instant};

use ureq::config::Config;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, DefaultConnector, NextTimeout, Transport,
};
use ureq::{Agent, Error};

/// The maximum wait even if every probe succeeds. The server's machine may have rebooted and lost
/// the request.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(3600);

/// With an idle timeout of 20 s, for example, the server is probed after every 2 s without input.
const PROBES_PER_TIMEOUT: u32 = 10;

/// Returns an agent whose reads fail once the server has responded to neither the request nor a
/// probe for `idle_timeout`.
pub(super) fn agent(config: Config, idle_timeout: Duration) -> Agent {
    let liveness = LivenessProbe { prober: config.new_agent(), idle_timeout };
    Agent::with_parts(config, DefaultConnector::new().chain(liveness), DefaultResolver::default())
}

#[derive(Clone, Debug)]
struct LivenessProbe {
    prober: Agent,
    idle_timeout: Duration,
}

impl LivenessProbe {
    fn is_alive(&self, url: &str, timeout: Duration) -> bool {
        let probe = self.prober.get(url).config().timeout_global(Some(timeout));
        probe.build().call().is_ok_and(|mut response| {
            response.status().is_success() && response.body_mut().read_to_vec().is_ok()
        })
    }
}

impl<T: Transport> Connector<T> for LivenessProbe {
    type Out = ProbedTransport<T>;

    fn connect(
        &self,
        details: &ConnectionDetails,
        inner: Option<T>,
    ) -> Result<Option<Self::Out>, Error> {
        let scheme = details.uri.scheme_str().unwrap_or_default();
        let authority = details.uri.authority().map_or("", |authority| authority.as_str());
        let probe_url = format!("{scheme}://{authority}/livez");
        Ok(inner.map(|inner| ProbedTransport { inner, liveness: self.clone(), probe_url }))
    }
}

#[derive(Debug)]
struct ProbedTransport<T> {
    inner: T,
    liveness: LivenessProbe,
    probe_url: String,
}

impl<T: Transport> Transport for ProbedTransport<T> {
    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        let began = Instant::now();
        let idle_timeout = self.liveness.idle_timeout;
        let pause = idle_timeout / PROBES_PER_TIMEOUT;
        let total_timeout = TOTAL_TIMEOUT.min(*timeout.after);
        let mut last_response_at = began;

        loop {
            let read = self.inner.await_input(NextTimeout { after: pause.into(), ..timeout });
            let idle_left = idle_timeout.saturating_sub(last_response_at.elapsed());
            if !matches!(read, Err(Error::Timeout(_))) || idle_left.is_zero() {
                return read;
            }
            let total_left = total_timeout.saturating_sub(began.elapsed());
            if total_left.is_zero() {
                return Err(Error::Other("the server is alive, but the request timed out".into()));
            }

            let left = idle_left.min(total_left);
            if left > pause && self.liveness.is_alive(&self.probe_url, left - pause) {
                last_response_at = Instant::now();
            }
        }
    }

    fn buffers(&mut self) -> &mut dyn Buffers {
        self.inner.buffers()
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.inner.transmit_output(amount, timeout)
    }

    fn is_open(&mut self) -> bool {
        self.inner.is_open()
    }

    fn is_tls(&self) -> bool {
        self.inner.is_tls()
    }
}
