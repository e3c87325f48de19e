//! Lowers the scheduling priority of background work, so that it does not delay checks.

/// An increment to a thread's nice value, which determines its share of a busy CPU.
#[derive(Clone, Copy, Debug)]
pub enum Priority {
    /// A third of a worker's CPU share. With less, the thread could be descheduled for a long time
    /// while it has a counter locked, which would block workers.
    Low = 5,
    /// A ninth of a worker's CPU share, for work that holds no lock that a check needs.
    Lowest = 10,
}

impl Priority {
    /// Lowers the calling thread's priority permanently. Failure is ignored.
    pub fn apply_to_current_thread(self) {
        // On other systems, the nice value applies to the whole process.
        if cfg!(target_os = "linux") {
            let _ = rustix::process::nice(self as i32);
        }
    }

    /// Runs `work` on a new thread at this priority, and waits for the result. Uses the calling
    /// thread if spawning fails.
    pub fn run<T: Send>(self, name: &str, work: impl FnOnce() -> T + Send) -> T {
        let mut work = Some(work);
        let result = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name(name.to_owned());
            let thread = thread.spawn_scoped(scope, || {
                self.apply_to_current_thread();
                work.take().map(|work| work())
            });
            thread.ok()?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        result.or_else(|| work.map(|work| work())).expect("one of the threads has had the work")
    }
}
