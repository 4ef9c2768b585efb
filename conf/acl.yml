# Example ACL that controls who may connect, publish and subscribe. Apply your own to the whole cluster with
# `hermod acl set FILE`, or to one node with auth.aclFile in node.yml.
#
# Rules are evaluated from top to bottom, and the first one that matches the client, action and topic applies. If none
# matches, the action is denied, except for `connect`, because the client has already passed authentication.
#
#   allow, deny   one action or a list of them:
#                   publish    send messages, including wills
#                   retain     send retained messages; this also needs publish permission
#                   subscribe  subscribe, and receive messages
#                   all        all of the above
#                   connect    connect to the broker; such a rule has no topics and no other action
#   topics        topic filters, one or a list. A filter that starts with a wildcard does not match topics that start
#                 with `$`. %c stands for the client id and %u for the username. A name that is empty, contains `+`,
#                 `#` or `/`, or starts with `$` is not substituted: an `allow` rule then allows nothing, and a `deny`
#                 rule denies everything below that level. ${clientid} and ${username} mean the same as %c and %u.
#   users         usernames, one or a list; a trailing `*` matches any suffix. Default: all users.
#                 Put a name in quotes if it contains a comma.
#   clients       client ids, in the same way. `%u` stands for the username.
#   anonymous     true: only anonymous clients. false: only authenticated clients. Default: both.
#   exact         true: only subscriptions to these very filters, not to narrower ones. Use it to deny `#` alone.
#
# For subscriptions, the first rule that covers the whole topic filter applies. If a `deny` rule covers only part of the
# filter, the client may subscribe, but receives no live, retained or queued messages from that part. Shared
# subscriptions are checked using the filter after the share name. Clients can publish to topics that start with `$` if
# a rule lists them, such as `$aws/#`, but never to `$SYS`.
#
# A Mosquitto `acl_file` works unchanged (docs/access.md), and `hermod import` translates EMQX's acl.conf.
#
# The node reloads this file when it changes and on SIGHUP. If it is invalid, the previous rules stay in effect.

rules:
  # Administrators may do anything, including reading the broker's own topics.
  - allow: all
    users: admin
    topics: ["#", "$SYS/#"]

  # Only administrators may read staff announcements.
  - deny: subscribe
    topics: announcements/staff/#

  # All clients, even anonymous ones, may read other announcements.
  - allow: subscribe
    topics: announcements/#

  # Each device may use its own topics.
  - allow: all
    users: dev-*
    topics: devices/%u/#

  # An authenticated client's id must be its username, optionally followed by a colon and a suffix. This keeps users
  # from taking each other's client ids. Choose a separator that no username contains: with a dash, the user `dev-7`
  # could take the client id `dev-7-2`, which belongs to the user `dev-7-2`.
  - allow: connect
    clients: ["%u", "%u:*"]
  - deny: connect
    anonymous: false
