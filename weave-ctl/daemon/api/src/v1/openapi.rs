//! OpenAPI description, generated from the routes and their types.

use std::collections::BTreeMap;

use axum::Json;
use axum::response::{IntoResponse as _, Response};
use serde_json::{Value, json};
use utoipa::ToSchema;
use utoipa::openapi::{RefOr, Schema};
use weave_api_types::v1::{Access, Error, ErrorCode, Method, Operation, Route};

use super::health::HealthState;
use super::{AdmittedRequest, cluster, health, host};

pub(super) const ROUTE: Route = Route::get("/v1/openapi.json", Access::Reader);

/// Adds one route to a description.
pub(super) type Describe = fn(&mut ApiDescription);

/// Paths, and the schemas to which they refer.
#[derive(Default)]
pub(super) struct ApiDescription {
    paths: BTreeMap<&'static str, Value>,
    schemas: Vec<(String, RefOr<Schema>)>,
}

impl ApiDescription {
    fn of_all_routes() -> Self {
        let mut description = Self::default();
        let all = [
            health::routes().descriptions,
            cluster::routes().descriptions,
            host::routes().descriptions,
        ];
        for describe in all.concat() {
            describe(&mut description);
        }
        description
    }

    /// Adds the schema of a type, and returns a reference to it.
    fn schema<T: ToSchema>(&mut self) -> Value {
        self.schemas.push((T::name().into_owned(), T::schema()));
        T::schemas(&mut self.schemas);
        json!({"$ref": format!("#/components/schemas/{}", T::name())})
    }

    /// Adds an operation. The doc comment of its request type describes it.
    pub(super) fn operation<O: Operation>(&mut self) {
        let mut operation = json!({
            "operationId": O::name(),
            "description": json!(O::schema())["description"],
            "responses": {"200": json_body("Success.", &self.schema::<O::Response>())},
        });
        if O::ROUTE.method == Method::Post {
            let content = json!({"application/json": {"schema": self.schema::<O>()}});
            operation["requestBody"] = json!({"required": true, "content": content});
        }
        self.route(O::ROUTE, operation);
    }

    /// Adds an OpenAPI operation object, with the errors that all routes share.
    pub(super) fn route(&mut self, route: Route, mut operation: Value) {
        operation["x-access"] = json!(route.access);
        for statuses in ["4XX", "5XX"] {
            operation["responses"][statuses] = json!({"$ref": "#/components/responses/Error"});
        }

        let method = route.method.as_str().to_lowercase();
        self.paths.insert(route.path, json!({method: operation}));
    }

    fn into_document(mut self) -> Value {
        let statuses: Vec<_> = ErrorCode::ALL
            .iter()
            .map(|code| format!("{} {}", json!(code), code.status()))
            .collect();
        let statuses = statuses.join(", ");
        let text = format!("Failure. The code determines the status: {statuses}.");
        let error = json_body(&text, &self.schema::<Error>());

        json!({
            "openapi": "3.1.0",
            "info": {"title": "weave", "version": "1"},
            "servers": [{"url": "http://127.0.0.1:6784"}],
            "paths": self.paths,
            "components": {"responses": {"Error": error}, "schemas": BTreeMap::from_iter(self.schemas)},
        })
    }
}

/// Returns an OpenAPI response object.
pub(super) fn json_body(description: &str, schema: &Value) -> Value {
    json!({"description": description, "content": {"application/json": {"schema": schema}}})
}

pub(super) fn describe(description: &mut ApiDescription) {
    let operation = json!({
        "operationId": "Describe",
        "description": "Returns this description.",
        "responses": {"200": json_body("OpenAPI document.", &json!({"type": "object"}))},
    });
    description.route(ROUTE, operation);
}

pub(super) async fn serve(_: HealthState, _: AdmittedRequest) -> Result<Response, Error> {
    Ok(Json(ApiDescription::of_all_routes().into_document()).into_response())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_openapi_description_is_current() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../docs/reference/openapi.json"
        );
        let text = format!("{:#}\n", ApiDescription::of_all_routes().into_document());
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(path, &text).unwrap();
        }

        assert!(
            std::fs::read_to_string(path).unwrap() == text,
            "run: UPDATE_DOCS=1 cargo xtask test weave-api"
        );
    }

    #[test]
    fn no_two_schemas_have_the_same_name() {
        let schemas = ApiDescription::of_all_routes().schemas;
        let by_name: BTreeMap<_, _> = schemas.iter().cloned().collect();

        for (name, schema) in schemas {
            assert!(by_name[&name] == schema, "{name}");
        }
    }
}
