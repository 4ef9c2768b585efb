//! Reads the answer of a service to a login, as BifroMQ reads it: JSON of Protocol Buffers, in which fields may be
//! unknown or null, and have two spellings.

use crate::Refusal;
use crate::registry::Reply;
use serde::{Deserialize, Deserializer, de::Error};
use serde_json::{Map, Value};

/// Client that the service has accepted.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Accepted {
    #[serde(rename = "tenantId", alias = "tenant_id", deserialize_with = "text")]
    pub(super) tenant: String,
    #[serde(rename = "userId", alias = "user_id", deserialize_with = "text")]
    pub(super) user: String,
    pub(super) acl: Option<Value>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

#[derive(Deserialize)]
struct Login {
    ok: Option<Accepted>,
    reject: Option<Value>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

/// Returns whether an unknown field looks like a limit of the client that is misspelled or in the wrong place.
fn has_limit(others: &Map<String, Value>) -> bool {
    let is_limit =
        |name: &str| ["acl", "rules", "tenant", "tenantid"].contains(&&*name.to_lowercase().replace('_', ""));
    others.iter().any(|(name, value)| is_limit(name) && !value.is_null() || name == "attrs" && !value["acl"].is_null())
}

fn text<'de, D: Deserializer<'de>>(field: D) -> Result<String, D::Error> {
    match Value::deserialize(field)? {
        Value::Null => Ok(String::new()),
        Value::String(text) => Ok(text),
        Value::Number(number) if !number.is_f64() => Ok(number.to_string()),
        _ => Err(D::Error::custom("tenantId and userId must be texts")),
    }
}

/// Returns the decision of the service about a client.
///
/// # Errors
/// Fails with the reason if the answer is no decision.
pub(super) fn decision(reply: &Reply) -> Result<Result<Accepted, Refusal>, String> {
    if reply.is_denial() {
        return Ok(Err(Refusal::BadCredentials));
    }
    let invalid = |why: &dyn std::fmt::Display| format!("the answer is not valid: {why}");
    match serde_json::from_slice(reply.successful()?).map_err(|error| invalid(&error))? {
        Login { reject: Some(reject), .. } => Ok(Err(refusal(&reject["code"]))),
        Login { ok: Some(accepted), others, .. } if has_limit(&others) || has_limit(&accepted.others) => Ok(Err(
            Refusal::Invalid("the HTTP service names a tenant or rules, but not as `tenantId` and `acl` within `ok`"),
        )),
        Login { ok: Some(accepted), .. } => Ok(Ok(accepted)),
        _ => Err(invalid(&"it has neither `ok` nor `reject`")),
    }
}

/// Returns the refusal for a code, which is a name or its number. Protocol Buffers leave out the first one, `BadPass`.
fn refusal(code: &Value) -> Refusal {
    if code == "NotAuthorized" || code == 1 {
        Refusal::Invalid("the HTTP service does not let this client connect")
    } else if code == "Error" || code == 2 {
        Refusal::Unavailable
    } else {
        Refusal::BadCredentials
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(status: u16, content: &str) -> Option<Result<String, Refusal>> {
        let decision = decision(&Reply { status, max_age: None, content: content.into() }).ok()?;
        Some(decision.map(|accepted| format!("{}/{}", accepted.tenant, accepted.user)))
    }

    #[test]
    fn answers_are_read_as_bifromq_reads_them() {
        for (content, wanted) in [
            (r#"{"ok": {"tenantId": null, "userId": "ann", "attrs": {}}, "reject": null, "took": 3}"#, Ok("/ann")),
            (r#"{"ok": {"tenant_id": "acme", "user_id": 7}}"#, Ok("acme/7")),
            (r#"{"ok": null, "reject": {"code": 2}}"#, Err(Refusal::Unavailable)),
            (r#"{"ok": {"userId": "ann"}, "reject": {"code": "Later"}}"#, Err(Refusal::BadCredentials)),
        ] {
            assert_eq!(of(200, content), Some(wanted.map(str::to_owned)), "{content}");
        }
        for content in ["{}", "true", r#"{"ok": true}"#, r#"{"ok": {"userId": "ann", "tenantId": ["acme"]}}"#] {
            assert_eq!(of(200, content), None, "{content}");
        }
        let accepted = r#"{"ok": {"userId": "ann"}}"#;
        assert_eq!([of(401, accepted), of(500, accepted)], [Some(Err(Refusal::BadCredentials)), None]);
        assert_eq!([of(407, accepted), of(421, accepted)], [None, None], "a proxy doesn't decide about a client");
    }

    #[test]
    fn a_misplaced_limit_refuses_the_client_but_other_unknown_fields_do_not() {
        let accepts =
            |json: &'static str| decision(&Reply { status: 200, content: json.into(), max_age: None }).unwrap().is_ok();
        assert!(accepts(r#"{"ok": {"userId": "ann", "attrs": {}}, "traceId": 7}"#));
        assert!(!accepts(r#"{"ok": {"userId": "ann", "tenantID": "acme"}}"#));
        assert!(!accepts(r#"{"ok": {"userId": "ann"}, "acl": {"pub": []}}"#));
        assert!(!accepts(r#"{"ok": {"userId": "ann", "attrs": {"acl": "{}"}}}"#));
        assert!(accepts(r#"{"ok": {"userId": "ann", "attrs": {"tenant": "a label"}}}"#));
    }
}
