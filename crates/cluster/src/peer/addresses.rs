//! A persistent cache of the peers' addresses, so that elections never wait for DNS.
//!
//! A dial uses the last known addresses immediately, while a background thread resolves the name
//! again. A failed lookup keeps the cached addresses. A stale address is harmless, because the
//! handshake verifies which node was reached.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex};

use tokio::sync::watch;
use tollkeeper_engine::time::SECOND;
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_platform::logging;

use super::lock;

/// The capacity of the cache. Each name has at most one lookup running, so this also bounds the
/// number of lookup threads.
const NAMES_MAX: usize = 64;

/// The maximum number of addresses kept per name.
const ADDRESSES_MAX: usize = 8;

/// The minimum time between the starts of two lookups of one name.
const LOOKUP_INTERVAL_NANOS: u64 = SECOND / 4;

type ResolveFn = Box<dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync>;
type SaveFn = Box<dyn Fn(&str) -> io::Result<()> + Send + Sync>;

/// The last known addresses for names such as `node-1.example:7441`.
pub struct AddressBook {
    names: Mutex<BTreeMap<String, NameEntry>>,
    resolve: ResolveFn,
    save: SaveFn,
    /// The text last saved, or the error if saving failed. The lock is held while saving.
    saved: Mutex<Result<String, io::ErrorKind>>,
}

#[derive(Default)]
struct NameEntry {
    resolved: watch::Sender<Resolved>,
    is_lookup_running: bool,
    /// The earliest start of the next lookup, in nanoseconds of `SystemClock::raw`.
    due_at: u64,
}

#[derive(Clone, Default)]
struct Resolved {
    /// The result of the last successful lookup.
    addresses: Vec<SocketAddr>,
    /// The error, if the most recent lookup failed.
    failure: Option<String>,
}

impl Default for AddressBook {
    /// Creates an empty address book that is never saved.
    fn default() -> Self {
        Self::new("", |_| Ok(()))
    }
}

impl AddressBook {
    /// Loads an address book from `text`, which an earlier instance passed to `save`.
    ///
    /// Each line holds a name and its addresses, separated by spaces. Invalid addresses are
    /// skipped.
    pub fn new(text: &str, save: impl Fn(&str) -> io::Result<()> + Send + Sync + 'static) -> Self {
        let names = text.lines().take(NAMES_MAX).filter_map(|line| {
            let (name, words) = line.split_once(' ')?;
            let addresses = words.split(' ').filter_map(|word| word.parse().ok());
            let resolved =
                Resolved { addresses: addresses.take(ADDRESSES_MAX).collect(), failure: None };
            Some((
                name.to_owned(),
                NameEntry { resolved: watch::Sender::new(resolved), ..NameEntry::default() },
            ))
        });

        Self {
            names: Mutex::new(names.collect()),
            resolve: Box::new(|name| Ok(name.to_socket_addrs()?.collect())),
            save: Box::new(save),
            saved: Mutex::new(Ok(text.to_owned())),
        }
    }

    /// Calls `open` with the addresses of `name` (`HOST:PORT`), and starts over if the addresses
    /// change before `open` completes. Waits for DNS only if no address is cached.
    pub(super) async fn connect<T, F: Future<Output = io::Result<T>>>(
        self: &Arc<Self>,
        name: &str,
        open: impl Fn(Vec<SocketAddr>) -> F,
    ) -> io::Result<T> {
        if let Ok(address) = name.parse() {
            return open(vec![address]).await;
        }

        let mut resolved = self.refresh(name)?;
        loop {
            let Resolved { addresses, failure } = resolved.borrow_and_update().clone();
            if addresses.is_empty() {
                if let Some(reason) = failure {
                    return Err(io::Error::other(format!("cannot look up {name}: {reason}")));
                }
                resolved.changed().await.map_err(io::Error::other)?;
                continue;
            }

            let opened = open(addresses.clone());
            let has_moved =
                async { resolved.wait_for(|latest| latest.addresses != addresses).await.is_ok() };
            select! {
                opened = opened => return opened,
                true = has_moved => {}
            }
        }
    }

    /// Starts a lookup of `name` if one is due and none is running, and subscribes to the results.
    fn refresh(self: &Arc<Self>, name: &str) -> io::Result<watch::Receiver<Resolved>> {
        let mut names = lock(&self.names);
        if names.len() >= NAMES_MAX && !names.contains_key(name) {
            let idle = names.iter().filter(|(_, known)| !known.is_lookup_running);
            let oldest = idle.min_by_key(|(_, known)| known.due_at).map(|(name, _)| name.clone());
            let busy = || io::Error::other(format!("{NAMES_MAX} lookups are waiting for DNS"));
            names.remove(&oldest.ok_or_else(busy)?);
        }

        debug_assert!(names.len() < NAMES_MAX || names.contains_key(name), "the name has a slot");
        let known = names.entry(name.to_owned()).or_default();
        let raw = SystemClock::raw();
        if !known.is_lookup_running && raw >= known.due_at {
            let book = Arc::clone(self);
            let name = name.to_owned();
            let resolved = known.resolved.clone();
            // Use a dedicated thread, because the log and snapshots need the runtime's blocking
            // pool.
            let thread = std::thread::Builder::new().name("lookup".to_owned());
            match thread.spawn(move || book.run_lookup(&name, &resolved)) {
                Ok(_) => known.is_lookup_running = true,
                Err(error) => known
                    .resolved
                    .send_modify(|resolved| resolved.failure = Some(error.to_string())),
            }
            known.due_at = raw + LOOKUP_INTERVAL_NANOS;
        }
        Ok(known.resolved.subscribe())
    }

    fn run_lookup(&self, name: &str, resolved: &watch::Sender<Resolved>) {
        let before = resolved.borrow().clone();
        let addresses = (self.resolve)(name).and_then(|mut addresses| {
            addresses.truncate(ADDRESSES_MAX);
            if addresses.is_empty() {
                return Err(io::Error::other("the name has no address"));
            }
            Ok(addresses)
        });

        let known = before.addresses;
        resolved.send_replace(match addresses {
            // DNS servers rotate their records, so a different order is not a change.
            Ok(new)
                if new.len() == known.len()
                    && new.iter().all(|address| known.contains(address)) =>
            {
                if before.failure.is_some() {
                    logging::info!(name, "the name of a peer resolves again");
                }
                Resolved { addresses: known, failure: None }
            }
            Ok(addresses) => {
                logging::info!(name, ?addresses, "found the address of a peer");
                Resolved { addresses, failure: None }
            }
            Err(error) => {
                if before.failure.is_none() {
                    logging::warn!(
                        name,
                        %error,
                        ?known,
                        "cannot look up the name of a peer; its known addresses stay in use"
                    );
                }
                Resolved { addresses: known, failure: Some(error.to_string()) }
            }
        });

        self.save_changes();
        if let Some(known) = lock(&self.names).get_mut(name) {
            known.is_lookup_running = false;
        }
    }

    /// Saves the addresses if they differ from the saved ones. Locks `saved` before `names`.
    fn save_changes(&self) {
        let mut saved = lock(&self.saved);
        let mut text = String::new();
        for (name, known) in lock(&self.names).iter() {
            let resolved = known.resolved.borrow();
            let addresses: Vec<_> = resolved.addresses.iter().map(ToString::to_string).collect();
            if !addresses.is_empty() {
                // Writing to a `String` cannot fail.
                let _ = writeln!(text, "{name} {}", addresses.join(" "));
            }
        }

        if saved.as_ref() == Ok(&text) {
            return;
        }

        let outcome = (self.save)(&text);
        if let Err(error) = &outcome
            && saved.is_ok()
        {
            logging::warn!(%error, "cannot save the addresses of peers, so a restart needs DNS");
        }
        *saved = outcome.map(|()| text).map_err(|error| error.kind());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const NAME: &str = "node.test:1";
    const OLD: &str = "127.0.0.1:1";
    const NEW: &str = "127.0.0.2:1";

    /// A book whose lookups wait for the test to answer them. `None` is a failure.
    struct Dns {
        book: Arc<AddressBook>,
        answers: mpsc::Sender<Option<&'static str>>,
        saved: mpsc::Receiver<String>,
    }

    impl Dns {
        fn new(text: &str) -> Self {
            let ((answers, receiver), (save, saved)) = (mpsc::channel(), mpsc::channel());
            let receiver: Mutex<mpsc::Receiver<Option<&str>>> = Mutex::new(receiver);
            let resolve = Box::new(move |_: &str| {
                let answer = lock(&receiver).recv().ok().flatten();
                answer
                    .map(|address| vec![address.parse().unwrap()])
                    .ok_or(io::Error::other("no DNS"))
            });
            let save = move |text: &str| save.send(text.to_owned()).map_err(io::Error::other);
            Self {
                book: Arc::new(AddressBook { resolve, ..AddressBook::new(text, save) }),
                answers,
                saved,
            }
        }

        /// Returns the address that was reached. The address `silent` never answers.
        async fn connect(&self, name: &str, silent: &str) -> io::Result<String> {
            let open = |addresses: Vec<SocketAddr>| async move {
                if addresses[0].to_string() == silent {
                    core::future::pending::<()>().await;
                }
                Ok(addresses[0].to_string())
            };
            self.book.connect(name, open).await
        }

        /// Each running lookup has a reference to the book.
        fn lookups(&self) -> usize {
            Arc::strong_count(&self.book) - 1
        }
    }

    /// Regression: each connection waited for DNS, so no leader was elected while that was slow.
    #[tokio::test]
    async fn a_known_address_is_used_while_dns_hangs_or_fails_and_after_a_restart() {
        let first = Dns::new("");
        first.answers.send(Some(OLD)).unwrap();
        assert_eq!(first.connect(NAME, "").await.unwrap(), OLD);
        let text = first.saved.recv().unwrap();
        assert_eq!(text, format!("{NAME} {OLD}\n"));

        let dns = Dns::new(&format!("damaged\nother.test:1 nonsense\n{text}"));
        for _ in 0..100 {
            assert_eq!(dns.connect(NAME, "").await.unwrap(), OLD);
        }
        assert_eq!(dns.lookups(), 1);
        dns.answers.send(None).unwrap();
        assert_eq!(dns.saved.recv().unwrap(), text);
        assert_eq!(dns.connect(NAME, "").await.unwrap(), OLD);
    }

    #[tokio::test]
    async fn a_connection_to_a_silent_address_goes_to_the_new_one_once_that_is_known() {
        let dns = Dns::new(&format!("{NAME} {OLD}\n"));
        let answer = async { dns.answers.send(Some(NEW)).unwrap() };
        assert_eq!(tokio::join!(dns.connect(NAME, OLD), answer).0.unwrap(), NEW);
        assert_eq!(dns.saved.recv().unwrap(), format!("{NAME} {NEW}\n"));
    }

    #[tokio::test]
    async fn an_unknown_name_fails_with_the_reason_and_an_address_needs_no_lookup() {
        let dns = Dns::new("");
        assert_eq!((dns.connect(OLD, "").await.unwrap().as_str(), dns.lookups()), (OLD, 0));
        dns.answers.send(None).unwrap();
        let error = dns.connect(NAME, "").await.unwrap_err();
        assert_eq!(error.to_string(), "cannot look up node.test:1: no DNS");
    }

    #[test]
    fn lookups_that_hang_are_bounded() {
        let dns = Dns::new("");
        let begun = (0..2 * NAMES_MAX)
            .filter(|number| dns.book.refresh(&format!("{number}.test:1")).is_ok());
        assert_eq!((begun.count(), dns.lookups()), (NAMES_MAX, NAMES_MAX));
    }
}
