//! Quotes the words of commands that messages suggest to operators.

use std::fmt::Write;

/// Returns a text as one word of a shell command. A client id can contain `;` or `$(…)`, and an operator may copy the
/// command into a terminal. Control characters and backticks, which mark commands in texts, become escapes.
#[must_use]
pub fn shell(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-:@%+=,".contains(c);
    // The others change the direction of text, or end a line.
    let is_unsafe = |c: char| c.is_control() || matches!(c, '`' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    if !text.contains(is_unsafe) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let mut word = "$'".to_owned();
    for c in text.chars() {
        if is_unsafe(c) || matches!(c, '\'' | '\\') {
            // Writing to a `String` never fails.
            c.encode_utf8(&mut [0; 4]).bytes().for_each(|byte| _ = write!(word, "\\{byte:03o}"));
        } else {
            word.push(c);
        }
    }
    word + "'"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_each_quoted_word_as_the_original_text() {
        for text in ["meter-7", "", "a b", "it's", "$(echo a);", "`echo a`", "a\u{1b}[2J'\\7\n", "\u{9b}ä\u{202e}1"] {
            let word = shell(text);
            assert!(!word.contains(|c: char| c.is_control() || c == '`'), "{word:?}");
            let printed = std::process::Command::new("bash").arg("-c").arg(format!("printf %s {word}")).output();
            assert_eq!(printed.unwrap().stdout, text.as_bytes(), "{word}");
        }
    }

    #[test]
    fn a_text_of_a_client_stays_one_word_of_a_command() {
        let texts = ["hall-7/pump:2", "", "a b", "x;reboot", "$(reboot)", "it's"];
        assert_eq!(texts.map(shell), ["hall-7/pump:2", "''", "'a b'", "'x;reboot'", "'$(reboot)'", r"'it'\''s'"]);
    }
}
