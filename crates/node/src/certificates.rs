//! Reloads TLS certificates while the node runs, and warns before they expire.

use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::Signal;
use tollkeeper_platform::clock;
use tollkeeper_platform::logging;
use tollkeeper_platform::tls::{Credentials, EXPIRY_WARNING_PERIOD, Tls};

use super::watcher::Watcher;

const DAY: Duration = Duration::from_secs(86_400);

/// Reloads the certificates when their files change or on SIGHUP, and checks their expiry daily.
/// Never returns.
pub(super) async fn watch(tls: Arc<Tls>, hang_up: Signal) {
    tokio::join!(reload(Arc::clone(&tls), hang_up), warn_daily(&tls));
}

async fn warn_daily(tls: &Tls) {
    let mut days = tokio::time::interval(DAY);

    loop {
        days.tick().await;
        let now = Duration::from_nanos(clock::wall_now().as_nanos());
        for (file, expires_at) in tls.expirations() {
            let path = tls.directory().join(file);
            let path = path.display();
            let left = expires_at.saturating_sub(now);
            if left.is_zero() {
                logging::error!(
                    "a certificate in {path} has expired and will be rejected by clients and \
                     peers; replace it"
                );
            } else if left < EXPIRY_WARNING_PERIOD {
                let days = left.as_secs() / DAY.as_secs();
                logging::warn!(days, "a certificate in {path} expires soon: replace it");
            }
        }
    }
}

async fn reload(tls: Arc<Tls>, hang_up: Signal) {
    let read = {
        let tls = Arc::clone(&tls);
        move || match Credentials::read(tls.directory()) {
            Ok(credentials) => Ok(Arc::new(credentials)),
            Err(error) => Err(error.to_string()),
        }
    };
    let mut files = Watcher::new(Ok(tls.credentials()), hang_up, read);
    loop {
        let replaced = match files.changed().await {
            Ok(found) => tls.replace(Arc::clone(found)).map_err(|error| error.to_string()),
            Err(reason) => Err(reason.clone()),
        };
        match replaced {
            Ok(()) => logging::info!("certificates in {} reloaded", tls.directory().display()),
            Err(reason) => {
                logging::error!("cannot reload certificates, keeping the previous ones: {reason}")
            }
        }
    }
}
