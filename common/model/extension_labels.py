"""Labels for settings that Docker's API has no field for.

With labels, the docker command, its SDKs and compose files can use these settings too.
docs/reference/service-labels.md explains the labels that users can set for services, and their
values. `manager/specs/extensions.py` reads the labels of services.
"""

PREFIX = "shoal."
DEPENDS_ON = "shoal.depends_on"
NETWORK_OF = "shoal.network_of"  # see common/model/sidecars.py
LOSS_GRACE = "shoal.loss_grace"
AUTOSCALE = "shoal.autoscale"
AUTOSCALE_CPU = "shoal.autoscale.cpu"
AUTOSCALE_MEMORY = "shoal.autoscale.memory"
AUTOSCALE_COOLDOWN = "shoal.autoscale.cooldown"
SCHEDULE = "shoal.schedule"
SCHEDULE_OVERLAP = "shoal.schedule.overlap"
SCHEDULE_HISTORY = "shoal.schedule.history"
TIME_LIMIT = "shoal.time_limit"
NEAR = "shoal.near"
NEAR_PREFERRED = "shoal.near.preferred"
APART = "shoal.apart"
APART_PREFERRED = "shoal.apart.preferred"
STRATEGY = "shoal.strategy"
DEVICES = "shoal.devices"
PRIVILEGED = "shoal.privileged"
API = "shoal.api"
API_STACKS = "shoal.api.stacks"
PUBLISH_AT = "shoal.publish.at"
PUBLISH_OVER = "shoal.publish.over"
ROUTE = "shoal.route"
ROUTE_CERT = "shoal.route.cert"
ROUTE_REDIRECT = "shoal.route.redirect"
ROUTE_STRIP = "shoal.route.strip"
ROUTE_PAGE = "shoal.route.page"
ROUTE_PASSWORD = "shoal.route.password"
ROUTE_CHECK = "shoal.route.check"
ROUTE_TIMEOUT = "shoal.route.timeout"
ROUTE_ALLOW = "shoal.route.allow"
ROUTE_RATE_LIMIT = "shoal.route.rate_limit"
ROUTE_STICKY = "shoal.route.sticky"
ROUTE_PROTOCOL = "shoal.route.protocol"
ROUTE_HSTS = "shoal.route.hsts"
ROUTE_COMPRESS = "shoal.route.compress"
ROUTE_LOG = "shoal.route.log"
ROUTE_TRUSTED = "shoal.route.trusted"  # on the proxy's service: who may send X-Forwarded-For
# On a service: on or off. On the cluster: number of tasks to move per minute
REBALANCE = "shoal.rebalance"
VOLUMES = "shoal.volumes"  # home or anywhere; on a service also per-node or shared
# A deployment sets this on a service: others of its file that run its program in another role
VOLUMES_WITH = "shoal.volumes.with"
STATEFUL = "shoal.stateful"  # on or off; without it, common/volumes/service_kind.py decides
DATA_VERSION = "shoal.data_version"  # the major version that a database's files have
REPLICATED = "shoal.replicated"  # on, off, or the name of a group whose replicas copy each other
UPGRADE = "shoal.upgrade"  # on the cluster: auto, hold or finish
# On a service: when its own job backs up its volumes. On a volume: on or off. On the cluster: how
# often managers write a backup of the state to their disks
BACKUP = "shoal.backup"
BACKUP_BY = "shoal.backup.by"
BACKUP_BEFORE = "shoal.backup.before"
BACKUP_PAUSE = "shoal.backup.pause"
BACKUP_EVERY = "shoal.backup.every"
BACKUP_CHECK = "shoal.backup.check"
BACKUP_RESTORE = "shoal.backup.restore"
BACKUP_OF = "shoal.backup.of"  # the cluster sets this label on the jobs that it creates for backups
RUN_OF = "shoal.run.of"  # the cluster sets this label on the jobs of `stack run`
SOURCES = "shoal.sources"  # `stack deploy` sets this on a service: digest of what it was built from
# On a network, secret, config, cluster volume or service: other stacks that may use it
OPEN_TO = "shoal.open_to"
VOLUME_ID = "shoal.volume_id"  # on a cluster volume: the plugin's id of existing storage to use

STACK = "com.docker.stack.namespace"  # Docker's clients set this label on all objects of a stack
