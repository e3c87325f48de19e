//! Maps the names in a CSV header or JSON object to the columns of an import.
//!
//! For example, in the header `API Key,customer_id,email`, the first name matches `api_key`. The
//! second needs `--column account=customer_id`, and the third `--ignore email`.

use std::str::FromStr;

use tollkeeper_policy::did_you_mean;

use crate::cell;
use crate::csv::CsvError;
use crate::problems::redact;

#[derive(Debug, thiserror::Error)]
pub(crate) enum HeaderError {
    #[error(transparent)]
    Csv(CsvError),
    #[error("this line must name its columns; choose from {known}")]
    NoHeader { known: String },
    #[error("column `{0}` appears twice")]
    Duplicate(String),
    #[error("column {number} has the unknown name `{name}`; {help} To skip it, use --ignore")]
    Unknown { number: usize, name: String, help: String },
    #[error("the header has no column `{0}`, which --column refers to")]
    MissingColumn(String),
}

/// The columns that an import accepts.
#[derive(Default)]
pub(crate) struct Columns {
    /// The built-in columns of the record kind.
    pub(crate) fixed: &'static [&'static str],
    /// The columns that every export has, used to recognize an exported file.
    pub(crate) exported: &'static [&'static str],
    /// Columns that are skipped unless `--column` names them or the file is an export.
    pub(crate) opt_in: Vec<&'static str>,
    /// Columns named after the policy's attributes.
    pub(crate) attributes: Vec<String>,
    pub(crate) ignored: Vec<String>,
    pub(crate) ignores_others: bool,
    pub(crate) mappings: Vec<ColumnMapping>,
}

/// One `--column COLUMN=NAME_IN_FILE` argument.
#[derive(Clone)]
pub struct ColumnMapping {
    pub(crate) column: String,
    pub(crate) in_file: String,
}

#[derive(Debug, thiserror::Error)]
pub enum ColumnMappingError {
    #[error("write COLUMN=NAME_IN_FILE, such as account=customer_id")]
    Malformed,
    #[error("--column has the unknown column `{column}` before the `=`; choose from {known}")]
    Unknown { column: String, known: String },
}

impl FromStr for ColumnMapping {
    type Err = ColumnMappingError;

    fn from_str(text: &str) -> Result<Self, ColumnMappingError> {
        let (column, in_file) = text.split_once('=').ok_or(ColumnMappingError::Malformed)?;
        Ok(Self { column: column.trim().to_owned(), in_file: in_file.to_owned() })
    }
}

/// How one column of the file is treated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Column<'c> {
    Known(&'c str),
    Ignored,
    /// An opt-in column that was not requested. Skipping it raises a warning, or an error if a cell
    /// is a non-zero number.
    Skipped(&'c str),
    /// A column with no name, whose cells must be empty.
    Unnamed,
}

/// Compares names, ignoring case, whitespace, `_` and `-`.
fn names_match(one: &str, other: &str) -> bool {
    fn normalized_chars(name: &str) -> impl Iterator<Item = char> {
        let counts = |letter: &char| !letter.is_whitespace() && !matches!(letter, '_' | '-');
        name.chars().filter(counts).flat_map(char::to_lowercase)
    }
    normalized_chars(one).eq(normalized_chars(other))
}

impl Columns {
    fn names(&self) -> impl Iterator<Item = &str> {
        self.fixed.iter().copied().chain(self.attributes.iter().map(String::as_str))
    }

    fn listed_names(&self) -> String {
        self.names().collect::<Vec<_>>().join(", ")
    }

    pub(crate) fn validate_mappings(&self) -> Result<(), ColumnMappingError> {
        let unknown = self
            .mappings
            .iter()
            .find(|column_mapping| self.names().all(|name| name != column_mapping.column));
        unknown.map_or(Ok(()), |column_mapping| {
            Err(ColumnMappingError::Unknown {
                column: column_mapping.column.clone(),
                known: self.listed_names(),
            })
        })
    }

    /// Looks up a name from the file. Returns `None` if the name is unknown.
    fn find(&self, name: &str) -> Option<Column<'_>> {
        // In concatenated files, a later header can start with a byte order mark. The CSV reader
        // then leaves the quotes around its first name.
        let name = cell::trim(name).trim_matches('"');
        if let Some(column_mapping) =
            self.mappings.iter().find(|column_mapping| names_match(&column_mapping.in_file, name))
        {
            return Some(Column::Known(&column_mapping.column));
        }

        let known = self
            .names()
            .find(|known| *known == name)
            .or_else(|| self.names().find(|known| names_match(known, name)));
        // If `--column` reads this column from elsewhere, the file's column of that name is
        // ignored.
        let is_replaced =
            self.mappings.iter().any(|column_mapping| Some(&*column_mapping.column) == known);
        if is_replaced || self.ignored.iter().any(|ignored| names_match(ignored, name)) {
            return Some(Column::Ignored);
        }
        known.map(Column::Known).or(name.is_empty().then_some(Column::Unnamed))
    }

    fn find_or_ignore(&self, name: &str) -> Option<Column<'_>> {
        match self.find(name) {
            None | Some(Column::Unnamed) if self.ignores_others => Some(Column::Ignored),
            found => found,
        }
    }

    pub(crate) fn is_ignored(&self, name: &str) -> bool {
        self.find_or_ignore(name) == Some(Column::Ignored)
    }

    /// Whether `names` includes every column of an export. Ignored columns count too.
    fn is_export<'n>(&self, names: impl Iterator<Item = &'n str> + Clone) -> bool {
        let names = names.map(|name| cell::trim(name).trim_matches('"'));
        self.exported.iter().all(|exported| names.clone().any(|name| names_match(exported, name)))
    }

    fn skip_opt_in(&self, header: &mut [Option<Column<'_>>]) {
        for column in header {
            if let Some(Column::Known(name)) = *column
                && self.opt_in.contains(&name)
                && self.mappings.iter().all(|column_mapping| column_mapping.column != name)
            {
                *column = Some(Column::Skipped(name));
            }
        }
    }

    /// Whether `cells` is the header of a concatenated file: it repeats all known columns of
    /// `header`, or consists only of column names.
    pub(crate) fn is_header(&self, cells: &[String], header: &[Column<'_>]) -> bool {
        let is_known = |column: &Column<'_>| matches!(column, Column::Known(_));
        let has_name =
            |column: &Column<'_>| cells.iter().any(|cell| self.find(cell) == Some(*column));
        if header.iter().filter(|column| is_known(column)).all(has_name) {
            return true;
        }

        let has_only_names = cells.iter().all(|cell| self.find(cell).is_some());
        let known = cells.iter().filter_map(|cell| self.find(cell)).filter(is_known);
        has_only_names && known.count() > 1
    }

    /// Returns the column for each name, or all errors in the names.
    pub(crate) fn resolve<'n>(
        &self,
        names: impl Iterator<Item = &'n str> + Clone,
    ) -> Result<Vec<Column<'_>>, Vec<HeaderError>> {
        let mut found: Vec<_> = names.clone().map(|name| self.find_or_ignore(name)).collect();
        if !self.opt_in.is_empty() && !self.is_export(names.clone()) {
            self.skip_opt_in(&mut found);
        }

        // A line with no known name may be data that contains a secret, so the error does not quote
        // it.
        if !found.iter().any(|column| matches!(column, Some(Column::Known(_)))) {
            return Err(vec![HeaderError::NoHeader { known: self.listed_names() }]);
        }

        let mut errors = Vec::new();
        for (at, (name, column)) in names.zip(&found).enumerate() {
            match column {
                Some(Column::Known(name)) if found[..at].contains(column) => {
                    errors.push(HeaderError::Duplicate((*name).to_owned()));
                }
                Some(_) => {}
                None => errors.push(self.unknown_column_error(at + 1, cell::trim(name))),
            }
        }
        if errors.is_empty() { Ok(found.into_iter().flatten().collect()) } else { Err(errors) }
    }

    fn unknown_column_error(&self, number: usize, name: &str) -> HeaderError {
        let help = did_you_mean(name, self.names());
        let help = help.unwrap_or_else(|| format!("choose from {}.", self.listed_names()));
        HeaderError::Unknown { number, name: redact(name).to_owned(), help }
    }

    /// Returns an error if `--column` names a column that `header` lacks.
    pub(crate) fn missing_column_error(&self, header: &[Column<'_>]) -> Option<HeaderError> {
        let missing = self
            .mappings
            .iter()
            .find(|column_mapping| !header.contains(&Column::Known(&column_mapping.column)))?;
        Some(HeaderError::MissingColumn(missing.in_file.clone()))
    }
}
