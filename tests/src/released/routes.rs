//! Lists the HTTP routes of a node, with the fields of their requests and answers.

use crate::Node;
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::io;

/// Paths that answer without further parameters. The test asks them, and lists the fields of their answers.
const PATHS: [&str; 8] = [
    "/health",
    "/ready",
    "/metrics",
    "/log/level",
    "/cluster",
    "/stores",
    "/store/ranges?storeName=dist",
    "/store/landscape?storeName=dist",
];

/// Requests of BifroMQ's API, which the OpenAPI document does not describe. Without headers, they change nothing on a
/// node without clients.
const OF_BIFROMQ: [&str; 11] = [
    "POST /pub",
    "POST /retain",
    "DELETE /retain",
    "GET /session",
    "DELETE /session",
    "GET /session/inbox",
    "DELETE /kill",
    "PUT /sub",
    "DELETE /unsub",
    "GET /services",
    "GET /service/landscape",
];

/// Adds the HTTP routes of a node to `found`, one per line, and the fields of their requests and answers.
pub(super) fn routes(node: &Node, found: &mut BTreeSet<String>) -> io::Result<()> {
    for path in PATHS {
        let (status, answer) = node.get(path)?;
        if status != 404 {
            found.insert(format!("route {path}"));
        }
        if let Ok(answer) = serde_json::from_str(&answer) {
            let path = path.split('?').next().unwrap_or_default();
            fields(&answer, "", &mut |field| _ = found.insert(format!("answer GET {path} {field}")));
        }
    }
    for request in OF_BIFROMQ {
        if !matches!(node.ask(request, &[], "")?.0, 404 | 405) {
            found.insert(format!("route {request}"));
        }
    }
    let document: Value = serde_json::from_str(&node.get("/api/v1/openapi.json")?.1)?;
    for (path, methods) in document["paths"].as_object().into_iter().flatten() {
        for (method, operation) in methods.as_object().into_iter().flatten() {
            describe(&document, &format!("{} {path}", method.to_uppercase()), operation, found);
        }
    }
    Ok(())
}

/// Adds a route of the OpenAPI document to `found`.
fn describe(document: &Value, route: &str, operation: &Value, found: &mut BTreeSet<String>) {
    found.insert(format!("route {route}"));
    for parameter in operation["parameters"].as_array().into_iter().flatten() {
        found.insert(format!("parameter {route} {}", parameter["name"].as_str().unwrap_or_default()));
    }
    for (kind, content) in [("body", &operation["requestBody"]), ("answer", &operation["responses"]["200"])] {
        let example = example(document, &content["content"]["application/json"]["schema"]);
        fields(&example, "", &mut |field| _ = found.insert(format!("{kind} {route} {field}")));
    }
}

/// Returns an example of the values that a JSON schema describes. Each list has one entry, and each object all fields.
fn example(document: &Value, schema: &Value) -> Value {
    if let Some(target) = schema["$ref"].as_str().and_then(|link| document.pointer(link.trim_start_matches('#'))) {
        return example(document, target);
    }
    if let Some(items) = schema.get("items") {
        return Value::Array(vec![example(document, items)]);
    }
    if let Some(options) = schema["anyOf"].as_array().or_else(|| schema["oneOf"].as_array()) {
        let mut examples = options.iter().map(|option| example(document, option));
        return examples.find(|example| !example.is_null()).unwrap_or_default();
    }
    let Some(properties) = schema["properties"].as_object() else { return Value::Null };
    let field = |(name, schema): (&String, &Value)| (name.clone(), example(document, schema));
    Value::Object(properties.iter().map(field).collect::<Map<_, _>>())
}

/// Calls `found` with the path of each field of a JSON value, such as `nodes[].id`.
fn fields(value: &Value, path: &str, found: &mut dyn FnMut(&str)) {
    for item in value.as_array().into_iter().flatten() {
        fields(item, &format!("{path}[]"), found);
    }
    // Some objects have the ids of nodes or replicas as their keys, which differ in each run.
    let is_id = |name: &str| name.bytes().take_while(u8::is_ascii_hexdigit).count() == 16;
    for (name, value) in value.as_object().into_iter().flatten().filter(|(name, _)| !is_id(name)) {
        let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        found(&path);
        fields(value, &path, found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_route_is_listed_with_each_field() {
        let node = json!({ "properties": { "id": { "type": "string" }, "will": { "anyOf": [
            { "$ref": "#/components/schemas/Will" }, { "type": "null" },
        ]}}});
        let document = json!({ "components": { "schemas": {
            "Node": node, "Will": { "properties": { "topic": {} } },
        }}});
        let operation = json!({
            "parameters": [{ "name": "limit" }],
            "responses": { "200": { "content": { "application/json": { "schema": {
                "properties": { "nodes": { "items": { "$ref": "#/components/schemas/Node" } } },
            }}}}},
        });
        let mut found = BTreeSet::new();
        describe(&document, "GET /nodes", &operation, &mut found);
        let wanted = [
            "answer GET /nodes nodes",
            "answer GET /nodes nodes[].id",
            "answer GET /nodes nodes[].will",
            "answer GET /nodes nodes[].will.topic",
            "parameter GET /nodes limit",
            "route GET /nodes",
        ];
        assert!(found.iter().eq(wanted), "{found:?}");
    }
}
