//! Tests of configuration files as people save them: encodings and line ends make no difference, and each mistake is
//! reported with its file, line, key, wrong value and the allowed values.

use node_config::{Inputs, Loaded, NodeConfig, load};

/// Loads a file with this content. The path of the file in messages is shortened to its name.
fn load_bytes(bytes: impl AsRef<[u8]>) -> Result<Loaded, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), bytes).unwrap();
    let loaded = load(&Inputs { file: Some(file.path().to_owned()), ..Inputs::default() });
    loaded.map_err(|refused| refused.to_string().replace(&file.path().display().to_string(), "node.yml"))
}

fn assert_refused(bytes: impl AsRef<[u8]>, wanted: &str) {
    let refused = load_bytes(bytes).unwrap_err();
    assert!(refused.contains(wanted), "{refused}");
}

#[test]
fn a_file_is_the_same_however_it_was_saved() {
    let text = "log:\n  level: debug\ntenantSettings: { MaximumQoS: 1 }\n";
    let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [
        text.into(),
        format!("\u{feff}{text}").into_bytes(),
        utf16,
        text.replace('\n', "\r\n").into_bytes(),
        text.replace('\n', "\t\r\n\t\r\n").into_bytes(),
    ] {
        let loaded = load_bytes(bytes).unwrap();
        assert_eq!((loaded.config.log.level.as_str(), u8::from(loaded.config.tenant.maximum_qos)), ("debug", 1));
    }
}

#[test]
fn a_file_without_keys_leaves_all_defaults() {
    for text in ["", "\u{feff}", "\r\n", "# nothing yet\n", "---\n", "log:\ntenantSettings:\n"] {
        assert_eq!(load_bytes(text).unwrap().config, NodeConfig::default(), "{text:?}");
    }
}

#[test]
fn a_file_that_cannot_be_read_as_yaml_is_refused_with_its_line() {
    assert_refused("log:\n\tlevel: info\n", "--config (node.yml line 2): invalid YAML: tabs");
    assert_refused("log:\n\tlevel: info\n", "; indent lines with spaces, not with tabs");
    assert_refused("log:\n  level: info\n\tformat: text\n", "; indent lines with spaces, not with tabs");
    assert_refused("log:\n  level: info\n format: text\n", "; indent all keys of a section equally");
    assert_refused("log: [", "--config (node.yml line 2): invalid YAML");
    assert_refused(
        "log:\r\n  level: info\r\nlog:\r\n  format: text\r\n",
        "--config (node.yml line 3): duplicate key \"log\", which line 1 has already",
    );
    assert_refused(
        "tenantSettings:\n  MaxTopicLevels: 5\n  MaxTopicLevels: 6\n",
        "--config (node.yml line 3): duplicate key \"MaxTopicLevels\", which line 2 has already",
    );
    assert_refused(b"a: 1\n# K\xF6ln\n", "line 2: the text is not UTF-8; save the file as UTF-8");
    let refused = load(&Inputs { file: Some("/does/not/exist.yml".into()), ..Inputs::default() }).unwrap_err();
    assert!(refused.to_string().contains("--config (/does/not/exist.yml): the file cannot be read"), "{refused}");
}

#[test]
fn a_list_or_a_text_in_place_of_a_section_is_refused_with_its_keys() {
    assert_refused(
        "log:\n  - level: info\n  - format: json\n",
        "log (node.yml line 2): must be a section with these keys, without dashes in front: level, format\n",
    );
    assert_refused("log: info\n", "log (node.yml line 1): must be a section with these keys: level, format\n");
    assert_refused(
        "- log\n",
        "--config (node.yml line 1): must be a section with these keys, without dashes in front: dataDir,",
    );
    assert_refused("? [a]\n: b\n", "--config (node.yml line 1): a key must be a text");
    assert_refused("log:\n  level:\n    - info\n", "log.level = [info] (node.yml line 3): must be a text");
}

#[test]
fn a_wrong_value_is_refused_with_its_line_and_the_allowed_ones() {
    let server = "mqttServiceConfig:\n  server:\n    ";
    for (value, wanted) in [
        ("0", "connTimeoutSec = 0 (node.yml line 3): must be a whole number from 1 to 300\n"),
        ("301", "connTimeoutSec = 301 (node.yml line 3): must be a whole number from 1 to 300\n"),
        ("010", "connTimeoutSec = 010 (node.yml line 3): must be a whole number from 1 to 300\n"),
        ("1,000", "connTimeoutSec = 1,000 (node.yml line 3): must be a duration: a comma can mean decimals or "),
        ("6 min", "connTimeoutSec = 6 min (node.yml line 3): must be a duration from 1 to 300 s\n"),
        ("0.5s", "connTimeoutSec = 0.5s (node.yml line 3): must be a duration: the value must be a whole number of s"),
    ] {
        assert_refused(format!("{server}connTimeoutSec: {value}\n"), wanted);
    }
    let tenant = "tenantSettings:\n  ";
    for (line, wanted) in [
        ("MaxUserPayloadBytes: 8M", "MaxUserPayloadBytes = 8M (node.yml line 2): must be a size: M can mean a power"),
        (
            "SessionInboxSize: 8MB",
            "= 8MB (node.yml line 2): must be a whole number from 1 to 4294967295, without a unit",
        ),
        ("MaxTopicLevels: 65536", "MaxTopicLevels = 65536 (node.yml line 2): must be a whole number from 1 to 65535\n"),
        ("RetainEnabled: on", "RetainEnabled = on (node.yml line 2): must be one of true, false\n"),
        (
            "SessionInboxFull: drop",
            "SessionInboxFull = drop (node.yml line 2): must be one of DropOldest, DropNewest, Reject\n",
        ),
        ("MaxTopicLevel: 5", "MaxTopicLevel (node.yml line 2): unknown key; did you mean \"MaxTopicLevels\"?\n"),
    ] {
        assert_refused(format!("{tenant}{line}\n"), wanted);
    }
    assert_refused(
        "log:\n  level: info\n  format: xml\n",
        "log.format = xml (node.yml line 3): must be one of text, json\n",
    );
}
