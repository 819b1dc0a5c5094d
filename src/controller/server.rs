//! Serves tickets and direct attach on the channel's one listener.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context, Result};
use tokio::sync::watch;
use tonic::service::Routes;

use super::attach::{self, DirectOptions};
use super::channel::tickets::Issuer;
use super::channel::{Reviews, publish_key};
use crate::channel;
use crate::store::Cluster;

/// Serves tickets on `listener`. With `direct`, it also admits and fences nodes. Only returns if the server fails.
pub async fn serve_channel<S: Cluster>(
    store: Arc<S>,
    listener: channel::Listener,
    consumers: Vec<String>,
    direct: Option<DirectOptions>,
) -> Result<()> {
    let consumers: BTreeSet<String> = consumers.into_iter().collect();
    let reviews = Arc::new(Reviews::new(store.clone()));
    let (key, newest_key) = watch::channel(None);
    let issuer = Issuer::new(store.clone(), consumers.clone(), newest_key.clone());
    let prepare = |options| attach::prepare(store.clone(), reviews.clone(), consumers, options);
    let (admissions, admitting) = direct.map(prepare).unzip();
    let mut routes = Routes::new(issuer.clone().server(reviews));
    if let Some(admissions) = admissions {
        routes = routes.add_service(admissions);
    }
    let serving = channel::serve(listener, newest_key, routes);
    let background = async {
        tokio::join!(publish_key(&*store, key), issuer.run(), async {
            if let Some(admitting) = admitting {
                admitting.await;
            }
        })
    };
    tokio::select! {
        served = serving => served.context("serve the channel"),
        _ = background => Ok(()),
    }
}
