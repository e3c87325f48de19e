//! Escapes CSV cells so that their text survives a round trip through a spreadsheet.
//!
//! | Text | Cell |
//! | --- | --- |
//! | A spreadsheet would evaluate or convert it | An apostrophe and the text: `'=1+1`, `'007` |
//! | Has padding or invisible characters | An apostrophe and a JSON string: `'" a\n"` |
//! | Anything else | Unchanged |

use std::borrow::Cow;

use tollkeeper_policy::is_placeholder;
use tollkeeper_policy::printable;

use crate::dates::months_named;

/// Characters that start a formula, including their full-width forms.
const FORMULA_PREFIXES: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

/// What spreadsheets save in place of a failed formula.
const FORMULA_ERRORS: [&str; 8] =
    ["#N/A", "#REF!", "#NAME?", "#VALUE!", "#DIV/0!", "#NUM!", "#NULL!", "#ERROR!"];

/// Spreadsheets save longer integers in scientific notation, which loses digits.
const DIGITS_MAX: usize = 11;

/// A cell whose original text was lost by a spreadsheet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MangledCell;

/// Appends `text` to `line` as one cell, escaped and quoted as needed.
pub fn write(text: &str, line: &mut String) {
    let has_leading_zero = text.starts_with('0') && text != "0";
    let is_short_number = is_digits(text) && text.len() <= DIGITS_MAX && !has_leading_zero;
    let has_invisible_chars = trim(text) != text || escape_json(text) != text;

    let cell = if has_invisible_chars || hides_formula(text) {
        let string = serde_json::Value::from(text).to_string();
        let escaped = escape_json(&string).replace(';', "\\u003b");
        Cow::Owned(format!("'{escaped}"))
    } else if needs_escape(text) && !is_short_number {
        Cow::Owned(format!("'{text}"))
    } else {
        Cow::Borrowed(text)
    };

    if cell.contains([',', ';', '"']) {
        line.extend(["\"", &cell.replace('"', "\"\""), "\""]);
    } else {
        line.push_str(&cell);
    }
}

/// Escapes the characters of a JSON text that are invisible, and U+FFFD, which an import refuses.
pub(crate) fn escape_json(json: &str) -> Cow<'_, str> {
    let json = printable(json);
    if json.contains(char::REPLACEMENT_CHARACTER) {
        json.replace(char::REPLACEMENT_CHARACTER, "\\ufffd").into()
    } else {
        json
    }
}

/// Whether a spreadsheet that splits cells at semicolons would find a formula inside `text`.
fn hides_formula(text: &str) -> bool {
    text.split(';')
        .skip(1)
        .any(|rest| rest.trim_start_matches([' ', '"']).starts_with(FORMULA_PREFIXES))
}

/// Reverses the escaping of `write`, and unwraps `="text"`. The CSV quotes must already be removed.
pub(crate) fn read(cell: &str) -> Cow<'_, str> {
    let cell = trim(cell);
    if let Some(rest) = cell.strip_prefix('\'') {
        if needs_escape(rest) {
            return Cow::Borrowed(rest);
        }
        return serde_json::from_str::<String>(rest).map_or(Cow::Borrowed(cell), Cow::Owned);
    }

    // Other programs write `="007"` to protect a number.
    let inner = cell.strip_prefix("=\"").and_then(|rest| rest.strip_suffix('"'));
    Cow::Borrowed(inner.filter(|inner| !inner.contains('"')).unwrap_or(cell))
}

/// Rejects a name or key that a spreadsheet has evidently mangled. An escaped number or formula
/// error passes.
pub(crate) fn check(cell: &str) -> Result<(), MangledCell> {
    let cell = trim(cell);
    let is_mangled = is_formatted_number(cell) || FORMULA_ERRORS.contains(&cell);
    if is_mangled { Err(MangledCell) } else { Ok(()) }
}

/// Whether `text` is a number other than zero in any format, such as `40`, `1,200.50`, `($40)`,
/// `5 USD` or `4e2`. A date is not a number.
pub(crate) fn is_nonzero_number(text: &str) -> bool {
    let is_symbol = |c: char| c.is_whitespace() || "+-−()$€£¥₹%'".contains(c);
    // A leading word is a currency only if a space follows. Otherwise it starts an id.
    let after_word = text.trim_start_matches(char::is_alphabetic);
    let number = if after_word.starts_with(char::is_whitespace) { after_word } else { text };
    let number = number.trim_start_matches(is_symbol);
    let number = number.trim_end_matches(|c: char| is_symbol(c) || c.is_alphabetic());
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let is_separator = |c: char| c.is_whitespace() || ".,'’_".contains(c);
    // Several dots separate thousands, or else the parts of a date.
    let has_date_part = mantissa.matches('.').count() > 1
        && mantissa.split('.').nth(1).is_some_and(|part| part.len() != 3);

    mantissa.chars().all(|c| c.is_ascii_digit() || is_separator(c))
        && mantissa.contains(|c| matches!(c, '1'..='9'))
        && is_digits(exponent.trim_start_matches(['+', '-']))
        && !has_date_part
}

/// Trims whitespace, byte order marks and zero-width spaces.
pub(crate) fn trim(cell: &str) -> &str {
    cell.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}'))
}

/// Whether a spreadsheet or an import would read `text` as something other than plain text.
fn needs_escape(text: &str) -> bool {
    text.starts_with(FORMULA_PREFIXES)
        || text.starts_with('\'')
        || looks_like_number(text)
        || ["true", "false"].iter().any(|word| word.eq_ignore_ascii_case(text))
        || FORMULA_ERRORS.contains(&text)
        || is_placeholder(text)
        || is_textual_date(text)
}

/// Whether `text` could be converted to a number or date, like `007`, `1e5`, `$3.50` or `10/7`.
fn looks_like_number(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_digit() || ".,:/-+eE%$€£() ".contains(c))
        && text.contains(|c: char| c.is_ascii_digit())
        && !text.starts_with(['e', 'E'])
}

/// Whether `text` could be converted to a date or time, like `Oct 7`, `MARCH1` or `3 PM`.
fn is_textual_date(text: &str) -> bool {
    let mut words =
        text.split(|letter: char| !letter.is_alphabetic()).filter(|word| !word.is_empty());
    text.contains(|letter: char| letter.is_ascii_digit())
        && text.chars().all(|letter| letter.is_alphanumeric() || " .,:/-".contains(letter))
        && words.all(is_date_word)
}

fn is_date_word(word: &str) -> bool {
    let word = word.to_lowercase();
    months_named(&word).next().is_some() || ["am", "pm", "st", "nd", "rd", "th"].contains(&&*word)
}

/// Whether `text` has a form such as `1.23E+15`, `42.0` or `1,234`.
fn is_formatted_number(text: &str) -> bool {
    if !text.starts_with(|c: char| c.is_ascii_digit()) {
        return false;
    }
    if let Some((digits, exponent)) = text.split_once("E+").or_else(|| text.split_once("e+")) {
        return digits.splitn(2, ['.', ',']).all(is_digits) && is_digits(exponent);
    }

    let Some((whole, rest)) = text.split_once(['.', ',']).filter(|(whole, _)| is_digits(whole))
    else {
        return false;
    };

    let is_group = |group: &str| group.len() == 3 && is_digits(group);
    let has_zero_fraction = !rest.is_empty() && rest.bytes().all(|byte| byte == b'0');
    let has_thousands = whole.len() <= 3 && !text.contains('.') && rest.split(',').all(is_group);
    has_zero_fraction || has_thousands
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::csv::CsvRecords;

    #[test]
    fn what_a_spreadsheet_would_convert_gets_an_apostrophe() {
        for (text, cell) in [
            ("acme", "acme"),
            ("42", "42"),
            ("0", "0"),
            ("00", "'00"),
            ("007", "'007"),
            ("123456789012", "'123456789012"),
            ("1e5", "'1e5"),
            ("3/4", "'3/4"),
            ("Oct 7", "'Oct 7"),
            ("7-Okt-26", "'7-Okt-26"),
            ("SEPT2", "'SEPT2"),
            ("10:30 am", "'10:30 am"),
            ("October", "October"),
            ("octane 7", "octane 7"),
            ("NULL", "'NULL"),
            ("=1+1", "'=1+1"),
            ("a;=1", r#""'""a\u003b=1""""#),
            ("a, b", "\"a, b\""),
        ] {
            let mut line = String::new();
            write(text, &mut line);
            assert_eq!(line, cell);
        }
    }

    #[test]
    fn ruined_numbers_are_found() {
        for cell in ["1.23E+15", "1,23E+15", "1e+21", " 42.0", "1,234,567", "#N/A"] {
            assert_eq!(check(cell), Err(MangledCell), "{cell}");
        }
        for cell in ["123e45", "10.0.0.0", "192.168.100.200", "1.5", "'1.23E+15", "007"] {
            assert_eq!(check(cell), Ok(()), "{cell}");
        }
    }

    #[test]
    fn a_nonzero_number_is_found_in_any_format() {
        for text in "40|+40|-40|007|0.01|1,200.50|1.200.000|1 200|($40)|12,50 €|1.2E+3".split('|')
        {
            assert!(is_nonzero_number(text), "{text}");
        }
        for text in ["5 USD", "EUR 5", "5k", "5MB", "50%"] {
            assert!(is_nonzero_number(text), "{text}");
        }
        for text in "|0|-0|0.00|$0,00|0E-8|-|no|NULL|re_123|2030-03-04|04.03.2030|0 USD".split('|')
        {
            assert!(!is_nonzero_number(text), "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_text_is_read_as_it_was_written(
            text in "[ '\"=+@;,.\\\\\r\n\t01Eaü\u{a0}\u{feff}\u{fffd}]{0,7}"
        ) {
            let mut line = "a,b\nx,".to_owned();
            write(&text, &mut line);
            let mut records = CsvRecords::new(&line).skip(1);
            let cells = records.next().unwrap().cells.unwrap();
            prop_assert_eq!((read(&cells[1]), check(&cells[1])), (Cow::from(&text), Ok(())));
            prop_assert!(!cells[1].trim_start().starts_with(FORMULA_PREFIXES) && records.next().is_none());
        }
    }
}
