//! The results of a policy's tests, and their human-readable form.

use core::fmt::Write;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TestReport {
    /// In the order of the policy.
    pub tests: Vec<TestOutcome>,
}

impl TestReport {
    /// Returns the number of assertions that passed. In a repeated step, the decision counts on
    /// every repetition, and the other assertions count once.
    pub fn passed(&self) -> u64 {
        self.tests.iter().map(|test| test.passed).sum()
    }

    /// Returns the number of assertions that failed, across all tests.
    pub fn failed(&self) -> u64 {
        self.tests.iter().map(|test| test.failures.len() as u64).sum()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TestOutcome {
    /// The name of the test, or of its API if the test has no name.
    pub name: String,
    /// The name of the file that defines the test.
    pub source: String,
    /// Counts from 1.
    pub line: usize,
    /// The number of assertions that passed.
    pub passed: u64,
    /// All from one step, because a test stops after its first failing step.
    pub failures: Vec<TestFailure>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TestFailure {
    /// The line of the step, counting from 1.
    pub line: usize,
    /// The description of the step.
    pub send: String,
    /// The repetition that failed, counting from 1, and the step's total number of repetitions.
    pub repetition: (u64, u64),
    /// What was compared, such as `status` or a header name.
    pub field: String,
    pub actual: String,
    pub expected: String,
}

/// Formats a line for each test, the details of each failure, and a summary.
pub fn render_report(report: &TestReport) -> String {
    let mut out = String::new();
    for test in &report.tests {
        // Writing to a `String` cannot fail.
        let _ = render_test(test, &mut out);
    }
    if report.failed() > 0 {
        out.push('\n');
    }
    let _ = writeln!(out, "{} passed, {} failed", report.passed(), report.failed());
    out
}

fn render_test(test: &TestOutcome, out: &mut String) -> core::fmt::Result {
    let TestOutcome { name, source, line, passed, failures } = test;
    if failures.is_empty() {
        return writeln!(out, "ok    {name} ({source}:{line}), {passed} passed");
    }
    writeln!(out, "FAIL  {name} ({source}:{line}), {passed} passed, {} failed", failures.len())?;
    for failure in failures {
        let TestFailure { line, send, repetition: (repetition, times), field, actual, expected } =
            failure;
        write!(out, "      {source}:{line}: {send}")?;
        if *times > 1 {
            write!(out, " ({repetition} of {times})")?;
        }
        writeln!(out)?;
        writeln!(out, "        {field}")?;
        writeln!(out, "          found     {actual}")?;
        writeln!(out, "          expected  {expected}")?;
    }
    Ok(())
}
