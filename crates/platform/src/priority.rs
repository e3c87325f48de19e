//! Lets long work give way to checks.

/// How much processor time a thread gets while the machine is busy. The numbers are nice values.
#[derive(Clone, Copy, Debug)]
pub enum Priority {
    /// A third of a worker's time. With less, the system could suspend the thread for long while it
    /// has a counter locked, and workers would wait for it.
    Low = 5,
    /// A ninth of a worker's time, for work that holds no lock which a check needs.
    Lowest = 10,
}

impl Priority {
    /// Gives this priority to the calling thread, for good. If the system refuses, nothing changes.
    pub fn apply_to_current_thread(self) {
        // On other systems the whole process would get it.
        if cfg!(target_os = "linux") {
            let _ = rustix::process::nice(self as i32);
        }
    }

    /// Does work on a new thread with this priority, and waits for it. If the system gives no
    /// thread, the caller does the work.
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
