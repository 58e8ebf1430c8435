//! Answers the requests of browsers and other programs.

use std::collections::HashMap;
use std::fs::File;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use futures_util::stream::{try_unfold, unfold};
use tokio::task::block_in_place;
use windlass_report::live::{self, LiveRun, Section, Tab, View};

use super::access::{Access, guard};
use super::registry::Site;
use super::reader::Look;
use super::{metrics, trace};
use crate::launcher::model_history;

/// Time between two looks at a run whose page is open.
const EVERY: Duration = Duration::from_millis(500);
/// Bytes of a model that are read at a time.
const CHUNK: usize = 1 << 20;
const NOT_FOUND: Missing = (StatusCode::NOT_FOUND, "there is no such run or file; / lists the runs\n");

type Missing = (StatusCode, &'static str);
type Answer = Result<Response, Missing>;
type Runs = State<Arc<Site>>;
type Fields = Query<HashMap<String, String>>;

pub(super) fn router(site: Site, access: Access) -> Router {
    let mut router = Router::new()
        .route("/", get(overview))
        .route("/live.js", get(([(header::CONTENT_TYPE, "text/javascript")], live::SCRIPT)))
        .route("/runs/{name}/trace.json", get(trace))
        .route("/runs/{name}/models/{file}", get(model))
        .route("/api/v1/runs", get(api_runs))
        .route("/api/v1/runs/{name}", get(api_run))
        .route("/metrics", get(metrics));
    for (tab, path, _) in Tab::ALL {
        let of_tab =
            move |State(site): Runs, Path(name): Path<String>, fields: Fields, headers: HeaderMap| {
                page(name.clone(), fields, headers, move |view| {
                    Some(live::sections(&site.run(&name)?.run, tab, view))
                })
            };
        router = router.route(&format!("/runs/{{name}}{path}"), get(of_tab));
    }
    router.fallback(NOT_FOUND).layer(from_fn_with_state(access, guard)).with_state(Arc::new(site))
}

/// Does what reads files, or takes a while, beside the runtime.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Option<T> + Send + 'static,
) -> Result<T, Missing> {
    let failed =
        |_| (StatusCode::INTERNAL_SERVER_ERROR, "the dashboard has failed; its terminal says where\n");
    tokio::task::spawn_blocking(work).await.map_err(failed)?.ok_or(NOT_FOUND)
}

fn runs(looks: &[Arc<Look>]) -> Vec<&LiveRun> {
    looks.iter().map(|look| &look.run).collect()
}

async fn overview(State(site): Runs, fields: Fields, headers: HeaderMap) -> Answer {
    let sections = move |view: &View| {
        let (looks, more) = site.newest();
        Some(live::overview(&runs(&looks), more, view))
    };
    page("Windlass".into(), fields, headers, sections).await
}

/// A page or, for whoever asks for events, its sections as they change.
async fn page(
    title: String,
    Query(fields): Fields,
    headers: HeaderMap,
    sections: impl FnOnce(&View) -> Option<Vec<Section>> + Clone + Send + 'static,
) -> Answer {
    let view = View::of_fields(|name| fields.get(name).map(String::as_str));
    let make = move || sections(&view);
    if headers.get(header::ACCEPT).is_none_or(|accept| accept != "text/event-stream") {
        return Ok(Html(live::page(&title, &blocking(make).await?)).into_response());
    }
    let changes = unfold((make, Vec::new()), |(make, before)| async move {
        loop {
            if !before.is_empty() {
                tokio::time::sleep(EVERY).await;
            }
            let now = blocking(make.clone()).await.ok()?;
            let changed = Vec::from_iter(now.iter().filter(|section| !before.contains(*section)));
            if !changed.is_empty() {
                return Some((Event::default().json_data(changed), (make, now)));
            }
        }
    });
    Ok(Sse::new(changes).keep_alive(KeepAlive::default()).into_response())
}

async fn api_runs(State(site): Runs) -> Answer {
    blocking(move || Some(Json(runs(&site.newest().0)).into_response())).await
}

async fn api_run(State(site): Runs, Path(name): Path<String>) -> Answer {
    blocking(move || Some(Json(&site.run(&name)?.run).into_response())).await
}

async fn metrics(State(site): Runs) -> Answer {
    let text = blocking(move || Some(metrics::text(&runs(&site.newest().0)))).await?;
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response())
}

async fn trace(State(site): Runs, Path(name): Path<String>) -> Answer {
    blocking(move || Some(Json(trace::of(&*site.run(&name)?)).into_response())).await
}

async fn model(State(site): Runs, Path((name, file)): Path<(String, String)>) -> Answer {
    // Only what is listed is served: the directory also holds private keys.
    let find =
        move || model_history::list(&site.directory(&name)?).into_iter().find(|model| model.name == file);
    let file = blocking(move || File::open(find()?.path).ok()).await?;
    let chunks = try_unfold(file, |file| async move {
        let mut chunk = Vec::with_capacity(CHUNK);
        let read = block_in_place(|| (&file).take(CHUNK as u64).read_to_end(&mut chunk));
        read.map(|bytes| (bytes > 0).then_some((chunk, file)))
    });
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], Body::from_stream(chunks)).into_response())
}
