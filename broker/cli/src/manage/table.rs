//! Tables for the terminal.

use std::fmt::Write;

/// Table with a row of titles. Each column is as wide as its widest cell.
pub(super) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(super) fn new<const N: usize>(titles: [&str; N]) -> Self {
        Self { rows: vec![titles.map(str::to_uppercase).to_vec()] }
    }

    pub(super) fn row<const N: usize>(&mut self, cells: [String; N]) {
        // A client id or payload can contain control characters, which could move the cursor of the terminal.
        self.rows.push(cells.map(|cell| shown(&cell)).to_vec());
    }

    /// Removes the column `tenant` if it is empty in all rows, as in a cluster with a single tenant. Otherwise, marks
    /// its empty cells.
    pub(super) fn hide_unused_tenants(&mut self) {
        let Some(column) = self.rows[0].iter().position(|title| title == "TENANT") else { return };
        if self.rows[1..].iter().all(|row| row[column].is_empty()) {
            self.rows.iter_mut().for_each(|row| drop(row.remove(column)));
        } else {
            self.rows.iter_mut().filter(|row| row[column].is_empty()).for_each(|row| row[column].push('-'));
        }
    }

    /// Returns whether the table has only its titles.
    pub(super) fn is_empty(&self) -> bool {
        self.rows.len() == 1
    }

    /// Returns the rows as text without the titles, for the second and later pages of a long list.
    pub(super) fn without_titles(&self) -> String {
        self.to_string().split_once('\n').map_or_else(String::new, |(_, rows)| rows.to_owned())
    }
}

/// Returns a text that came from a client, such as its id, in a form that fits on one line and is safe to print: each
/// control character is replaced.
pub(super) fn shown(text: &str) -> String {
    text.chars().map(|letter| if letter.is_control() { '\u{fffd}' } else { letter }).collect()
}

impl std::fmt::Display for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let width = |column: usize| {
            self.rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max().unwrap_or(0)
        };
        for row in &self.rows {
            let mut line = String::new();
            for (column, cell) in row.iter().enumerate() {
                write!(line, "{cell:<width$}  ", width = width(column))?;
            }
            writeln!(f, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_stand_below_each_other_and_hold_no_control_characters() {
        let mut table = Table::new(["client", "qos"]);
        table.row(["größer\u{1b}[2J".into(), "1".into()]);
        table.row(["a".into(), "2".into()]);
        assert_eq!(table.to_string(), "CLIENT      QOS\ngrößer\u{fffd}[2J  1\na           2\n");
    }
}
