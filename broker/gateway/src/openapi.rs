//! `/openapi.json`. Handlers describe their own inputs and successes; what all have in common is added here.

use axum::{
    http::header::CONTENT_TYPE,
    routing::{MethodRouter, get},
};
use bytes::Bytes;
use serde_json::{Value, json};
use utoipa::OpenApi;

use crate::{
    problem::{self, ProblemDocument},
    state::Gateway,
};

pub(crate) const PATH: &str = "/openapi.json";

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Busbar",
        description = "Publish and read records, and administer a cluster. Any node serves any request. A response \
            to an administrative read shows every change that was complete before it. If no quorum can confirm that, \
            it has the header `Busbar-Possibly-Stale: true` and the key `\"possibly_stale\": true`.",
        license(name = "MIT OR Apache-2.0", identifier = "MIT OR Apache-2.0"),
    ),
    components(schemas(ProblemDocument))
)]
struct Base;

/// The document without paths.
pub(crate) fn base() -> utoipa::openapi::OpenApi {
    Base::openapi()
}

/// Serves the document to anyone: it is the same on every cluster.
pub(crate) fn route(document: &Value) -> MethodRouter<Gateway> {
    let text = Bytes::from(document.to_string());
    get(async move || ([(CONTENT_TYPE, "application/json")], text))
}

/// The document as it is served.
pub(crate) fn complete(document: &utoipa::openapi::OpenApi) -> Value {
    let mut document = serde_json::to_value(document).unwrap_or_default();
    let content = json!({ problem::MEDIA_TYPE: { "schema": { "$ref": "#/components/schemas/Problem" } } });
    document["components"]["responses"] = json!({
        "Refused": { "description": "The request is refused: `reason` and `code` say why.", "content": content },
        "Failed": {
            "description": "The cluster can't serve the request now: see `retryable` and `side_effects`.",
            "content": content,
        },
    });

    document["components"]["securitySchemes"] = json!({
        "token": {
            "type": "http",
            "scheme": "bearer",
            "description": "A user's token or a JWT. A client certificate works instead, and an open cluster needs neither.",
        },
    });
    document["security"] = json!([{ "token": [] }, {}]);

    let mut returned = vec![json!({ "$ref": "#/components/schemas/Problem" })];
    let paths = document["paths"].as_object_mut().into_iter().flat_map(|paths| paths.values_mut());
    let operations = paths.filter_map(Value::as_object_mut).flat_map(|path| path.values_mut());
    for operation in operations {
        declare_binary_body(operation);
        let Some(responses) = operation.get_mut("responses") else { continue };
        let successes = responses.as_object().into_iter().flat_map(|responses| responses.values());
        returned.extend(successes.map(|response| response["content"]["application/json"]["schema"].clone()));

        responses["4XX"] = json!({ "$ref": "#/components/responses/Refused" });
        responses["5XX"] = json!({ "$ref": "#/components/responses/Failed" });
    }

    for pointer in returned.iter().filter_map(target) {
        declare_staleness(&mut document, pointer);
    }
    // Generated clients drop or refuse an event's extensions unless this is explicit.
    document["components"]["schemas"]["CloudEvent"]["additionalProperties"] = true.into();
    document
}

/// Gives a schema to a request's body that can only be raw bytes. Without one, OpenAPI Generator fails for TypeScript.
fn declare_binary_body(operation: &mut Value) {
    let content = operation.pointer_mut("/requestBody/content").and_then(Value::as_object_mut);
    let only_type = content.filter(|types| types.len() == 1);
    if let Some(body) = only_type.and_then(|types| types.get_mut("application/octet-stream")) {
        body["schema"] = json!({ "type": "string", "format": "binary" });
    }
}

/// The JSON pointer of a reference.
pub(crate) fn target(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str()?.strip_prefix('#')
}

/// Declares the key that `staleness` may add to any response, in the schema at `pointer`.
fn declare_staleness(document: &mut Value, pointer: &str) {
    let Some(schema) = document.pointer_mut(pointer) else { return };
    let parts = if let Some(target) = target(schema) {
        vec![target.to_owned()]
    } else if schema.get("allOf").is_some() {
        vec![format!("{pointer}/allOf/0")]
    } else if let Some(alternatives) = schema.get("oneOf").and_then(Value::as_array) {
        (0..alternatives.len()).map(|index| format!("{pointer}/oneOf/{index}")).collect()
    } else {
        let description = "Only if true, at the top level of a response: no quorum has confirmed that it is current.";
        schema["properties"]["possibly_stale"] = json!({ "type": "boolean", "description": description });
        return;
    };

    for part in parts {
        declare_staleness(document, &part);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_reference_resolves_and_operations_have_unique_ids() {
        let document = complete(&crate::api().into_openapi());
        for reference in document.to_string().split("\"$ref\":\"#").skip(1) {
            let pointer = reference.split('"').next().unwrap();
            assert!(document.pointer(pointer).is_some(), "{pointer}");
        }
        let mut ids = BTreeSet::new();
        for operation in
            document["paths"].as_object().unwrap().values().flat_map(|path| path.as_object().unwrap().values())
        {
            assert!(ids.insert(operation["operationId"].as_str().unwrap()), "{}", operation["operationId"]);
            assert!(operation["responses"]["4XX"].is_object(), "{operation}");
            assert!(operation["summary"].is_string(), "{operation}");
            let types = operation["requestBody"]["content"].as_object();
            assert!(types.is_none_or(|types| types.values().any(|body| body["schema"].is_object())), "{operation}");
        }
    }
}
