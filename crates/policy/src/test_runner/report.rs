//! The results of a policy's tests, as values and as text.

use core::fmt::Write;

/// The results of all tests of a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TestReport {
    /// One result for each test, in the order of the policy.
    pub tests: Vec<TestOutcome>,
}

impl TestReport {
    /// The number of values that were as expected. If a step sends its request several times, the
    /// decision counts each time. All other values count once, after the last time.
    pub fn passed(&self) -> u64 {
        self.tests.iter().map(|test| test.passed).sum()
    }

    /// The number of values that were not as expected.
    pub fn failed(&self) -> u64 {
        self.tests.iter().map(|test| test.failures.len() as u64).sum()
    }
}

/// The result of one test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TestOutcome {
    /// Name of the test. If it has none, the name of its API.
    pub name: String,
    /// Name of the source.
    pub source: String,
    /// Line of the test, from 1.
    pub line: usize,
    /// The number of values that were as expected.
    pub passed: u64,
    /// The values that were not as expected. The test ends after the first step that has any.
    pub failures: Vec<TestFailure>,
}

/// A value that was not as expected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TestFailure {
    /// Line of the step, from 1.
    pub line: usize,
    /// The request.
    pub send: String,
    /// Which repetition of the request it was, from 1, and how many the step has.
    pub repetition: (u64, u64),
    /// What differs, such as `decision`, `status`, `body`, or the name of a header.
    pub field: String,
    /// The value that came.
    pub actual: String,
    /// The value that the test expects.
    pub expected: String,
}

/// Writes the results for people: each test, each difference with its line, and a summary.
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
