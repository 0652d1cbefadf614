//! Every route of the management API.
//!
//! A row is `METHOD "path" => handler, access, cluster rule;`, and ends in `, diagnostic` if
//! [`Route::is_diagnostic`] holds. The order of a path's rows is the order of its `Allow` header.

use super::Access::{Administrator, Login, Monitoring, Policymaker, Public};
use super::Route;
use crate::http::access::{auth, limits, login, oauth2, permissions, rights, users, verify};
use crate::http::audit::search as audit;
use crate::http::clients::{amqp1_sessions, channels, connections, consumers};
use crate::http::cluster;
use crate::http::cluster::dispatch::Merge::{Concatenated, Each, Findings, List, Owner, Totals};
use crate::http::cluster::dispatch::Rule::{All, Committing, Leader, LeaderOfBody, Local, Node};
use crate::http::cluster::{cluster_operations, join_tokens, quorum_status};
use crate::http::compatibility::{control, feature_flags, unsupported};
use crate::http::diagnostics::{
    doctor, explain, health, live, metrics, overview, stats, topology, unroutable,
};
use crate::http::documents::{collections, ingest_rules};
use crate::http::messaging::{
    backlogs, capture, dead_letters, delays, export, messages, peek, replay, traces, transfer,
};
use crate::http::mqtt::{
    mqtt_import, mqtt_publish, mqtt_retained, mqtt_sessions, mqtt_subscriptions, mqtt_tree,
};
use crate::http::node::{backup, maintenance, nodes, process, standby, watermarks};
use crate::http::objects::{
    binding_copy, bindings, definitions, effective, exchanges, links, parameters, policies,
    previews, queues, streams, vhosts,
};
use crate::http::pages::{console, docs};

macro_rules! routes {
    ($($section:ident {$(
        $method:ident $path:literal => $($handler:ident)::+, $access:expr, $rule:expr $(, $flag:ident)?;
    )*})*) => {
        pub(crate) static ROUTES: &[Route] = &[$($(Route {
            method: axum::routing::MethodFilter::$method,
            path: $path,
            handler: |request, admin| axum::handler::Handler::call($($handler)::+, request, admin),
            access: $access,
            rule: $rule,
            is_diagnostic: routes!(@flag $($flag)?),
            #[cfg(test)]
            describe: routes!(@$section $($handler)::+),
        },)*)*];
    };
    (@flag) => { false };
    (@flag diagnostic) => { true };
    (@undocumented $($handler:ident)::+) => { None };
    (@documented $($handler:ident)::+) => {
        Some(|| {
            #[derive(utoipa::OpenApi)]
            #[openapi(paths($($handler)::+))]
            struct Operation;
            <Operation as utoipa::OpenApi>::openapi()
        })
    };
}

routes! {
    documented {
        // Logins, users and permissions
        GET "/api/whoami" => login::whoami, Login, Local, diagnostic;
        GET "/api/login" => login::methods, Public, Local, diagnostic;
        POST "/api/login" => login::log_in, Public, Local, diagnostic;
        DELETE "/api/login" => login::log_out, Public, Local, diagnostic;
        GET "/api/login/oauth2" => oauth2::begin, Public, Local, diagnostic;
        POST "/api/login/oauth2" => oauth2::finish, Public, Local, diagnostic;
        GET "/api/auth/attempts/{node}" => auth::attempts, Monitoring, Node;
        DELETE "/api/auth/attempts/{node}" => auth::reset_attempts, Administrator, Node;
        GET "/api/auth/attempts/{node}/source" => auth::attempts_by_source, Monitoring, Node;
        PUT "/api/auth/attempts/{node}/source" => auth::track_sources, Administrator, Node;
        PUT "/api/auth/signing-keys/{id}" => oauth2::add_signing_key, Administrator, Local;
        GET "/api/auth/hash_password/{password}" => auth::hash_password, Administrator, Local;
        DELETE "/api/auth/cache" => auth::clear_cache, Administrator, All(Each);
        POST "/api/auth/verify" => verify::verify, Administrator, Local;
        GET "/api/rights/{vhost}" => rights::show, Login, Local;
        GET "/api/users" => users::list, Administrator, Local;
        GET "/api/users/without-permissions" => users::without_permissions, Administrator, Local;
        GET "/api/users/{user}" => users::show, Administrator, Local;
        PUT "/api/users/{user}" => users::put, Administrator, Local;
        PATCH "/api/users/{user}" => users::patch, Administrator, Local;
        DELETE "/api/users/{user}" => users::delete, Administrator, Local;
        POST "/api/users/bulk-delete" => users::bulk_delete, Administrator, Local;
        GET "/api/permissions" => permissions::list, Administrator, Local;
        GET "/api/vhosts/{vhost}/permissions" => permissions::list_of_vhost, Administrator, Local;
        GET "/api/users/{user}/permissions" => permissions::list_of_user, Administrator, Local;
        GET "/api/topic-permissions" => permissions::list_topics, Administrator, Local;
        GET "/api/vhosts/{vhost}/topic-permissions"
            => permissions::list_topics_of_vhost, Administrator, Local;
        GET "/api/users/{user}/topic-permissions"
            => permissions::list_topics_of_user, Administrator, Local;
        GET "/api/permissions/{vhost}/{user}" => permissions::show, Administrator, Local;
        PUT "/api/permissions/{vhost}/{user}" => permissions::put, Administrator, Local;
        DELETE "/api/permissions/{vhost}/{user}" => permissions::delete, Administrator, Local;
        GET "/api/topic-permissions/{vhost}/{user}"
            => permissions::show_topics, Administrator, Local;
        PUT "/api/topic-permissions/{vhost}/{user}"
            => permissions::put_topic, Administrator, Leader;
        DELETE "/api/topic-permissions/{vhost}/{user}"
            => permissions::delete_topics, Administrator, Local;
        DELETE "/api/topic-permissions/{vhost}/{user}/{exchange}"
            => permissions::delete_topic, Administrator, Local;
        GET "/api/topic-permissions/{vhost}/{user}/{exchange}"
            => permissions::show_topic, Administrator, Local;
        GET "/api/vhost-limits" => limits::list_of_vhosts, Login, Local;
        GET "/api/vhost-limits/{vhost}" => limits::show_of_vhost, Login, Local;
        PUT "/api/vhost-limits/{vhost}/{name}" => limits::put_of_vhost, Administrator, Local;
        DELETE "/api/vhost-limits/{vhost}/{name}" => limits::delete_of_vhost, Administrator, Local;
        GET "/api/user-limits" => limits::list_of_users, Administrator, Local;
        GET "/api/user-limits/{user}" => limits::show_of_user, Login, Local;
        PUT "/api/user-limits/{user}/{name}" => limits::put_of_user, Administrator, Local;
        DELETE "/api/user-limits/{user}/{name}" => limits::delete_of_user, Administrator, Local;
        GET "/api/audit" => audit::list, Administrator, Local;
        GET "/api/audit/status" => audit::status, Administrator, Local;

        // Virtual hosts and their objects
        GET "/api/vhosts" => vhosts::list, Login, All(List(&["name"]));
        GET "/api/vhosts/{vhost}" => vhosts::show, Administrator, Leader;
        PUT "/api/vhosts/{vhost}" => vhosts::put, Administrator, Local;
        PATCH "/api/vhosts/{vhost}" => vhosts::patch, Administrator, Local;
        DELETE "/api/vhosts/{vhost}" => vhosts::delete, Administrator, Local;
        POST "/api/vhosts/{vhost}/deletion/protection" => vhosts::protect, Administrator, Local;
        DELETE "/api/vhosts/{vhost}/deletion/protection" => vhosts::unprotect, Administrator, Local;
        POST "/api/vhosts/{vhost}/start/{node}" => vhosts::start, Administrator, Node;
        GET "/api/exchanges" => exchanges::list, Login, All(List(&["vhost"]));
        GET "/api/exchanges/{vhost}" => exchanges::list_in, Login, Leader;
        GET "/api/exchanges/{vhost}/{name}" => exchanges::show, Login, Leader;
        PUT "/api/exchanges/{vhost}/{name}" => exchanges::declare, Login, Leader;
        DELETE "/api/exchanges/{vhost}/{name}" => exchanges::delete, Login, Leader;
        GET "/api/bindings" => bindings::list, Login, All(List(&["vhost"]));
        GET "/api/bindings/{vhost}" => bindings::list_in, Login, Leader;
        GET "/api/exchanges/{vhost}/{name}/bindings/source"
            => bindings::from_exchange, Login, Leader;
        GET "/api/exchanges/{vhost}/{name}/bindings/destination"
            => bindings::to_exchange, Login, Leader;
        GET "/api/queues/{vhost}/{name}/bindings" => bindings::to_queue, Login, Leader;
        GET "/api/bindings/{vhost}/e/{source}/{kind}/{destination}"
            => bindings::between, Login, Leader;
        POST "/api/bindings/{vhost}/e/{source}/{kind}/{destination}"
            => bindings::bind, Login, Leader;
        GET "/api/bindings/{vhost}/e/{source}/{kind}/{destination}/{properties_key}"
            => bindings::show, Login, Leader;
        DELETE "/api/bindings/{vhost}/e/{source}/{kind}/{destination}/{properties_key}"
            => bindings::unbind, Login, Leader;
        POST "/api/bindings/{vhost}/e/{source}/copy" => binding_copy::copy, Login, Leader;
        GET "/api/queues" => queues::list, Login, All(List(&["vhost"]));
        GET "/api/queues/detailed" => queues::list_detailed, Login, All(List(&["vhost"]));
        GET "/api/queues/{vhost}" => queues::list_in, Login, Leader;
        GET "/api/queues/{vhost}/{name}" => queues::show, Login, Leader;
        PUT "/api/queues/{vhost}/{name}" => queues::declare, Login, Leader;
        DELETE "/api/queues/{vhost}/{name}" => queues::delete, Login, Leader;
        DELETE "/api/queues/{vhost}/{name}/contents" => queues::purge, Login, Leader;
        GET "/api/queues/{vhost}/{name}/effective-settings" => effective::queue, Login, Leader;
        GET "/api/exchanges/{vhost}/{name}/effective-settings"
            => effective::exchange, Login, Leader;
        GET "/api/queues/{vhost}/{name}/stream" => streams::show, Login, Leader;
        GET "/api/stream/{vhost}/{name}/tracking" => streams::tracking, Login, Leader;
        POST "/api/queues/{vhost}/{name}/stream/truncate" => streams::truncate, Login, Leader;
        PUT "/api/queues/{vhost}/{name}/stream/offsets/{consumer}"
            => streams::set_offset, Login, Leader;
        DELETE "/api/queues/{vhost}/{name}/stream/offsets/{consumer}"
            => streams::delete_offset, Login, Leader;
        POST "/api/queues/{vhost}/{name}/stream/offsets/{consumer}/reset"
            => streams::offsets::reset, Login, Leader;
        GET "/api/stream/offsets" => streams::offsets::list, Login, All(List(&["vhost"]));
        GET "/api/stream/offsets/{vhost}" => streams::offsets::list_in, Login, Leader;
        PUT "/api/stream/super-streams/{vhost}/{name}"
            => streams::super_streams::create, Login, Leader;
        DELETE "/api/stream/super-streams/{vhost}/{name}"
            => streams::super_streams::delete, Login, Leader;
        GET "/api/policies" => policies::list, Login, All(List(&["vhost"]));
        GET "/api/policies/{vhost}" => policies::list_in, Login, Leader;
        GET "/api/policies/{vhost}/{name}" => policies::show, Policymaker, Leader;
        PUT "/api/policies/{vhost}/{name}" => policies::put, Policymaker, Leader;
        DELETE "/api/policies/{vhost}/{name}" => policies::delete, Policymaker, Leader;
        GET "/api/operator-policies" => policies::list_operators, Login, All(List(&["vhost"]));
        GET "/api/operator-policies/{vhost}" => policies::list_operators_in, Login, Leader;
        GET "/api/operator-policies/{vhost}/{name}"
            => policies::show_operators, Administrator, Leader;
        PUT "/api/operator-policies/{vhost}/{name}"
            => policies::put_operators, Administrator, Leader;
        DELETE "/api/operator-policies/{vhost}/{name}"
            => policies::delete_operators, Administrator, Leader;
        POST "/api/previews/policy/{vhost}" => previews::policy, Policymaker, Leader;
        POST "/api/previews/permissions/{vhost}" => previews::permissions, Administrator, Leader;
        GET "/api/parameters" => parameters::list, Policymaker, All(List(&["vhost"]));
        GET "/api/parameters/{component}"
            => parameters::list_of_component, Policymaker, All(List(&["vhost"]));
        GET "/api/parameters/{component}/{vhost}" => parameters::list_of_vhost, Policymaker, Leader;
        GET "/api/parameters/{component}/{vhost}/{name}" => parameters::show, Policymaker, Leader;
        PUT "/api/parameters/{component}/{vhost}/{name}" => parameters::put, Policymaker, Local;
        DELETE "/api/parameters/{component}/{vhost}/{name}"
            => parameters::delete, Policymaker, Local;
        GET "/api/global-parameters" => parameters::list_global, Policymaker, Local;
        GET "/api/global-parameters/{name}" => parameters::show_global, Policymaker, Local;
        PUT "/api/global-parameters/{name}" => parameters::put_global, Policymaker, Local;
        DELETE "/api/global-parameters/{name}" => parameters::delete_global, Policymaker, Local;
        GET "/api/cluster-name" => parameters::show_cluster_name, Login, Local;
        PUT "/api/cluster-name" => parameters::put_cluster_name, Administrator, Local;
        GET "/api/links" => links::overview::list, Login, All(List(&["vhost"]));
        GET "/api/links/{vhost}" => links::overview::list_of_vhost, Login, Leader;
        GET "/api/links/{vhost}/{id}" => links::overview::show, Login, Leader;
        PATCH "/api/links/{vhost}/{id}" => links::edit::edit, Policymaker, Local;
        GET "/api/shovels" => links::list_shovels, Login, All(List(&["vhost"]));
        GET "/api/shovels/{vhost}" => links::list_shovels_of_vhost, Login, Leader;
        GET "/api/shovels/vhost/{vhost}/{name}" => links::show_shovel, Login, Leader;
        DELETE "/api/shovels/vhost/{vhost}/{name}" => links::delete_shovel, Policymaker, Leader;
        DELETE "/api/shovels/vhost/{vhost}/{name}/restart"
            => links::restart_shovel, Policymaker, Leader;
        GET "/api/federation-links" => links::list_federation, Login, All(List(&["vhost"]));
        GET "/api/federation-links/{vhost}" => links::list_federation_of_vhost, Login, Leader;
        DELETE "/api/federation-links/vhost/{vhost}/{id}/{node}/restart"
            => links::restart_federation, Policymaker, Leader;
        GET "/api/mqtt/bridges" => links::list_bridges, Login, All(List(&["vhost"]));
        PUT "/api/parameters/{component}/{vhost}/{name}/pause" => links::pause, Policymaker, Local;
        PUT "/api/parameters/{component}/{vhost}/{name}/resume"
            => links::resume, Policymaker, Local;
        GET "/api/definitions" => definitions::export, Administrator, Local;
        POST "/api/definitions" => definitions::import, Administrator, Local;
        GET "/api/definitions/{vhost}" => definitions::export_vhost, Administrator, Leader;
        POST "/api/definitions/{vhost}" => definitions::import_vhost, Administrator, Local;

        // Messages
        POST "/api/exchanges/{vhost}/{name}/publish" => messages::publish, Login, Committing;
        POST "/api/queues/{vhost}/{name}/get" => messages::get, Login, Committing;
        GET "/api/queues/{vhost}/{name}/messages" => peek::list, Login, Leader;
        GET "/api/queues/{vhost}/{name}/scan" => peek::search, Login, Leader;
        GET "/api/queues/{vhost}/{name}/messages/{id}" => peek::show, Login, Leader;
        GET "/api/queues/{vhost}/{name}/messages/{id}/body" => peek::download, Login, Leader;
        GET "/api/queues/{vhost}/{name}/stream/messages" => streams::messages::list, Login, Leader;
        GET "/api/dead-letter-queues"
            => dead_letters::list, Login, All(List(&["-is_holding", "-messages_ready", "vhost"]));
        GET "/api/dead-letter-queues/{vhost}" => dead_letters::list_in, Login, Leader;
        GET "/api/queues/{vhost}/{name}/dead-letters" => dead_letters::groups, Login, Leader;
        POST "/api/queues/{vhost}/{name}/replay" => replay::replay, Login, Leader;
        POST "/api/queues/{vhost}/{name}/move" => transfer::move_messages, Login, Leader;
        POST "/api/queues/{vhost}/{name}/copy" => transfer::copy_messages, Login, Leader;
        POST "/api/queues/{vhost}/{name}/delete-messages"
            => transfer::delete_messages, Login, Leader;
        GET "/api/queues/{vhost}/{name}/export" => export::export, Login, Leader;
        GET "/api/delayed-exchanges" => delays::list_exchanges, Login, All(List(&["vhost"]));
        GET "/api/delayed-exchanges/{vhost}" => delays::list_exchanges_in, Login, Leader;
        GET "/api/delays/{vhost}" => delays::list, Login, Leader;
        GET "/api/delays/{vhost}/{exchange}/messages" => backlogs::delayed, Login, Leader;
        POST "/api/delays/{vhost}/{exchange}/cancel" => delays::cancel, Login, Leader;
        PUT "/api/exchanges/{vhost}/{name}/capture" => capture::start, Policymaker, Leader;
        DELETE "/api/exchanges/{vhost}/{name}/capture" => capture::stop, Policymaker, Leader;

        // Clients
        GET "/api/connections" => connections::list, Login, All(List(&["name"]));
        GET "/api/vhosts/{vhost}/connections" => connections::list_in, Login, Leader;
        GET "/api/connections/{name}" => connections::show, Login, All(Owner);
        DELETE "/api/connections/{name}" => connections::close, Login, All(Owner);
        GET "/api/connections/username/{user}"
            => connections::list_of_user, Login, All(List(&["name"]));
        DELETE "/api/connections/username/{user}" => connections::close_of_user, Login, All(Each);
        GET "/api/connections/{name}/sessions" => amqp1_sessions::list, Login, All(Owner);
        GET "/api/channels" => channels::list, Login, All(List(&["name"]));
        GET "/api/vhosts/{vhost}/channels" => channels::list_in, Login, Leader;
        GET "/api/connections/{name}/channels" => channels::list_of, Login, All(Owner);
        GET "/api/channels/{name}" => channels::show, Login, All(Owner);
        GET "/api/consumers" => consumers::list, Login, All(List(&["queue.vhost"]));
        GET "/api/consumers/{vhost}" => consumers::list_in, Login, Leader;
        GET "/api/stream/connections"
            => streams::clients::list_connections, Login, All(List(&["name"]));
        GET "/api/stream/connections/{vhost}"
            => streams::clients::list_connections_in, Login, Leader;
        GET "/api/stream/connections/{vhost}/{name}"
            => streams::clients::show_connection, Login, Leader;
        DELETE "/api/stream/connections/{vhost}/{name}"
            => streams::clients::close_connection, Login, Leader;
        GET "/api/stream/connections/{vhost}/{name}/publishers"
            => streams::clients::publishers_of_connection, Login, Leader;
        GET "/api/stream/connections/{vhost}/{name}/consumers"
            => streams::clients::consumers_of_connection, Login, Leader;
        GET "/api/stream/publishers"
            => streams::clients::list_publishers, Login, All(List(&["queue.vhost"]));
        GET "/api/stream/publishers/{vhost}" => streams::clients::list_publishers_in, Login, Leader;
        GET "/api/stream/publishers/{vhost}/{name}"
            => streams::clients::publishers_of_stream, Login, Leader;
        GET "/api/stream/consumers"
            => streams::clients::list_consumers, Login, All(List(&["queue.vhost"]));
        GET "/api/stream/consumers/{vhost}" => streams::clients::list_consumers_in, Login, Leader;

        // MQTT
        GET "/api/mqtt/sessions" => mqtt_sessions::list, Login, All(List(&["client_id", "vhost"]));
        GET "/api/mqtt/sessions/{vhost}" => mqtt_sessions::list_in, Login, Leader;
        DELETE "/api/mqtt/sessions/{vhost}" => mqtt_sessions::delete_away, Login, Leader;
        GET "/api/mqtt/sessions/{vhost}/{client_id}" => mqtt_sessions::show, Login, Leader;
        DELETE "/api/mqtt/sessions/{vhost}/{client_id}" => mqtt_sessions::delete, Login, Leader;
        GET "/api/mqtt/sessions/{vhost}/{client_id}/messages"
            => backlogs::of_session, Login, Leader;
        POST "/api/mqtt/import/{vhost}" => mqtt_import::import, Administrator, Leader;
        GET "/api/mqtt/retained/{vhost}" => mqtt_retained::list, Monitoring, Leader;
        DELETE "/api/mqtt/retained/{vhost}" => mqtt_retained::delete, Administrator, Leader;
        POST "/api/mqtt/retained/{vhost}/page" => mqtt_retained::list_after, Monitoring, Leader;
        GET "/api/mqtt/retained/{vhost}/count" => mqtt_retained::count, Monitoring, Leader;
        GET "/api/mqtt/retained/{vhost}/tree" => mqtt_tree::list, Monitoring, Leader;
        POST "/api/mqtt/publish/{vhost}" => mqtt_publish::publish, Login, Committing;
        POST "/api/mqtt/subscriptions/{vhost}" => mqtt_subscriptions::create, Login, Committing;
        POST "/api/mqtt/subscriptions/{vhost}/{id}/get"
            => mqtt_subscriptions::get, Login, Committing;
        DELETE "/api/mqtt/subscriptions/{vhost}/{id}" => mqtt_subscriptions::delete, Login, Leader;

        // Documents
        GET "/api/ingest-rules" => ingest_rules::list, Login, All(List(&["vhost"]));
        GET "/api/ingest-rules/{vhost}" => ingest_rules::list_of_vhost, Login, Leader;
        GET "/api/ingest-rules/{vhost}/{name}" => ingest_rules::show, Login, Leader;
        PUT "/api/ingest-rules/{vhost}/{name}" => ingest_rules::put, Policymaker, Leader;
        DELETE "/api/ingest-rules/{vhost}/{name}" => ingest_rules::delete, Policymaker, Leader;
        GET "/api/collections/{vhost}" => collections::list, Login, Leader;
        DELETE "/api/collections/{vhost}/{name}" => collections::delete, Login, Leader;
        PUT "/api/collections/{vhost}/_owner" => collections::take_over, Administrator, Leader;
        PUT "/api/collections/{vhost}/{name}/indexes/{path}"
            => collections::create_index, Login, Leader;
        DELETE "/api/collections/{vhost}/{name}/indexes/{path}"
            => collections::delete_index, Login, Leader;
        POST "/api/collections/{vhost}/{name}/find" => collections::queries::find, Login, Leader;
        POST "/api/collections/{vhost}/{name}/count" => collections::queries::count, Login, Leader;
        POST "/api/collections/{vhost}/{name}/aggregate"
            => collections::queries::aggregate, Login, Leader;
        POST "/api/collections/{vhost}/{name}/export"
            => collections::queries::export, Login, Leader;
        GET "/api/series/{vhost}/{name}" => collections::series::buckets, Login, Leader;
        GET "/api/series/{vhost}/{name}/latest" => collections::series::latest, Login, Leader;
        GET "/api/series/{vhost}/{name}/fields" => collections::series::fields, Login, Leader;
        GET "/api/series/{vhost}/{name}/metrics" => collections::series::metrics, Login, Leader;
        POST "/api/sql/{vhost}" => collections::sql::run, Login, Leader;

        // Nodes
        GET "/api/nodes" => nodes::list, Monitoring, Local, diagnostic;
        GET "/api/nodes/{node}" => nodes::show, Monitoring, Local, diagnostic;
        GET "/api/nodes/{node}/memory" => nodes::memory, Monitoring, Local, diagnostic;
        GET "/api/nodes/{node}/maintenance" => maintenance::show_node, Monitoring, Node;
        PUT "/api/nodes/{node}/maintenance" => maintenance::drain_node, Administrator, Node;
        DELETE "/api/nodes/{node}/maintenance" => maintenance::revive_node, Administrator, Node;
        GET "/api/maintenance" => maintenance::show, Monitoring, Local;
        PUT "/api/maintenance" => maintenance::drain, Administrator, Local;
        DELETE "/api/maintenance" => maintenance::revive, Administrator, Local;
        POST "/api/maintenance/reset" => maintenance::reset, Administrator, Local;
        GET "/api/watermarks" => watermarks::show_watermarks, Monitoring, Local;
        PUT "/api/watermarks" => watermarks::move_watermarks, Administrator, Local;
        POST "/api/stop" => process::stop, Administrator, Local;
        PUT "/api/log-level" => process::set_log_level, Administrator, Local;
        GET "/api/log" => process::recent_lines, Administrator, Local, diagnostic;
        GET "/api/environment" => process::environment, Administrator, Local, diagnostic;
        GET "/api/backup" => backup::stream, Administrator, Local;
        GET "/api/backup/status" => backup::status, Monitoring, Local, diagnostic;
        GET "/api/standby" => standby::show, Monitoring, Local, diagnostic;
        POST "/api/standby/promote" => standby::promote, Administrator, Local, diagnostic;

        // The cluster
        GET "/api/cluster" => cluster::show, Monitoring, Local, diagnostic;
        POST "/api/cluster/removals" => cluster_operations::begin_removal, Administrator, Local;
        GET "/api/cluster/removals/{id}"
            => cluster_operations::show_removal, Monitoring, Local, diagnostic;
        POST "/api/cluster/recoveries" => cluster_operations::recover_vhost, Administrator, Local;
        POST "/api/cluster/rebalance" => cluster_operations::rebalance_step, Administrator, Local;
        POST "/api/cluster/rebalance/leaders"
            => cluster_operations::rebalance_leaders, Administrator, Local;
        POST "/api/cluster/transfers" => cluster_operations::transfer_leader, Administrator, Local;
        POST "/api/rebalance/queues" => cluster_operations::rebalance_queues, Administrator, Local;
        POST "/api/cluster/tokens" => join_tokens::create_join_token, Administrator, Local;
        GET "/api/cluster/replicas/{name}"
            => quorum_status::of_vhost, Monitoring, Local, diagnostic;
        GET "/api/queues/quorum/{vhost}/{name}/status" => quorum_status::of_queue, Login, Leader;

        // Diagnostics
        GET "/api/overview" => overview::overview, Login, All(Totals);
        GET "/api/version" => overview::version, Login, Local;
        GET "/api/aliveness-test/{vhost}" => overview::aliveness, Login, Leader;
        DELETE "/api/reset" => overview::reset, Administrator, All(Each);
        DELETE "/api/reset/{node}" => overview::reset_node, Administrator, Node;
        GET "/api/stats" => stats::all, Administrator, All(Concatenated("virtual_hosts", "name"));
        GET "/api/stats/queues/{vhost}/{name}" => stats::queue, Administrator, Leader;
        GET "/metrics" => metrics::metrics_summed, Monitoring, Local, diagnostic;
        GET "/metrics/{scope}" => metrics::metrics_of_scope, Monitoring, Local, diagnostic;
        GET "/api/live" => live::live, Login, Local, diagnostic;
        GET "/api/doctor" => doctor::diagnose, Login, All(Findings), diagnostic;
        POST "/api/explain" => explain::route, Login, LeaderOfBody;
        GET "/api/topology/{vhost}" => topology::show, Login, Leader;
        GET "/api/message-traces" => traces::list, Monitoring, All(Concatenated("vhosts", "vhost"));
        GET "/api/message-traces/{vhost}" => traces::list_in, Monitoring, Leader;
        POST "/api/message-traces/{vhost}" => traces::start, Monitoring, Leader;
        DELETE "/api/message-traces/{vhost}" => traces::stop, Monitoring, Leader;
        GET "/api/unroutable"
            => unroutable::list, Login, All(List(&["-dropped_rate", "-dropped", "vhost"]));
        GET "/api/unroutable/{vhost}" => unroutable::list_in, Login, Leader;
        GET "/api/exchanges/{vhost}/{name}/unroutable" => unroutable::show, Login, Leader;
        GET "/api/health/checks/alarms" => health::check_alarms, Login, Local, diagnostic;
        GET "/api/health/checks/local-alarms"
            => health::check_local_alarms, Login, Local, diagnostic;
        GET "/api/health/checks/port-listener/{port}"
            => health::check_port, Login, Local, diagnostic;
        GET "/api/health/checks/protocol-listener/{protocols}"
            => health::check_protocols, Login, Local, diagnostic;
        GET "/api/health/checks/certificate-expiration/{within}/{unit}"
            => health::check_certificates, Login, Local, diagnostic;
        GET "/api/health/checks/backup" => health::backup::check, Login, Local, diagnostic;
        GET "/api/health/checks/reached-target-cluster-size"
            => health::check_cluster_size, Public, Local, diagnostic;
        GET "/api/health/checks/is-in-service" => health::check_service, Public, Local, diagnostic;
        GET "/api/health/checks/below-node-connection-limit"
            => health::check_connections, Public, Local, diagnostic;
        GET "/api/health/checks/ready-to-serve-clients"
            => health::check_readiness, Public, Local, diagnostic;
        GET "/api/health/checks/node-is-quorum-critical"
            => health::cluster::check_quorum, Login, Local, diagnostic;
        GET "/api/health/checks/virtual-hosts"
            => health::cluster::check_vhosts, Login, Local, diagnostic;
        GET "/api/health/checks/is-leader/{name}"
            => health::cluster::check_leader, Public, Local, diagnostic;

        // Compatibility
        POST "/api/control/{question}" => control::ask, Administrator, LeaderOfBody;
        GET "/api/feature-flags" => feature_flags::list, Login, Local;
        PUT "/api/feature-flags/{name}/enable" => feature_flags::enable, Administrator, Local;
    }

    undocumented {
        // The console and the API reference
        GET "/" => console::page, Public, Local, diagnostic;
        GET "/assets/{name}" => console::asset, Public, Local, diagnostic;
        GET "/js/oidc-oauth/login-callback.html" => oauth2::callback, Public, Local, diagnostic;
        POST "/login" => oauth2::log_in_from_portal, Public, Local, diagnostic;
        GET "/api" => docs::redirect, Public, Local, diagnostic;
        GET "/api/openapi.json" => docs::document, Public, Local, diagnostic;
        GET "/api/docs" => docs::page, Public, Local, diagnostic;
        GET "/api/docs/page.css" => docs::style, Public, Local, diagnostic;
        GET "/api/docs/page.js" => docs::script, Public, Local, diagnostic;

        // Paths that RabbitMQ's tools use
        GET "/api/all-configuration" => definitions::export, Administrator, Local;
        POST "/api/all-configuration" => definitions::import, Administrator, Local;
        GET "/api/extensions" => unsupported::empty_list, Login, Local;
        GET "/api/deprecated-features" => unsupported::empty_list, Login, Local;
        GET "/api/deprecated-features/used" => unsupported::empty_list, Login, Local;
        GET "/api/healthchecks/node" => health::check_answers, Login, Local, diagnostic;
        GET "/api/healthchecks/node/{node}" => health::check_answers, Login, Local, diagnostic;
        GET "/api/health/checks/metadata-store/initialized"
            => health::cluster::check_catalog, Login, Local, diagnostic;
        GET "/api/health/checks/metadata-store/initialized/with-data"
            => health::cluster::check_catalog, Login, Local, diagnostic;
        GET "/api/health/checks/quorum-queues-without-elected-leaders/all-vhosts"
            => health::cluster::check_elected, Login, Local, diagnostic;
        GET "/api/health/checks/quorum-queues-without-elected-leaders/all-vhosts/pattern/{pattern}"
            => health::cluster::check_elected, Login, Local, diagnostic;
        GET "/api/health/checks/quorum-queues-without-elected-leaders/vhost/{name}"
            => health::cluster::check_elected, Login, Local, diagnostic;
        GET "/api/health/checks/quorum-queues-without-elected-leaders/vhost/{name}/pattern/{pattern}"
            => health::cluster::check_elected, Login, Local, diagnostic;
    }
}
