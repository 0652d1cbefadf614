- hosts: localhost
  gather_facts: false
  vars:
    api: &api
      login_host: 127.0.0.1
      login_port: "{{ api_port }}"
      login_user: deploy
      login_password: secret
      vhost: shop
  tasks:
    - community.rabbitmq.rabbitmq_plugin:
        names: rabbitmq_management,rabbitmq_consistent_hash_exchange,rabbitmq_shovel
    - community.rabbitmq.rabbitmq_feature_flag: {node: "{{ node }}", name: quorum_queue}
    - community.rabbitmq.rabbitmq_vhost: {node: "{{ node }}", name: shop, tracing: true}
    - community.rabbitmq.rabbitmq_user:
        node: "{{ node }}"
        user: deploy
        password: secret
        update_password: always
        tags: administrator,monitoring
        permissions:
          - {vhost: shop, configure_priv: .*, read_priv: .*, write_priv: .*}
          - {vhost: /, configure_priv: ^$, read_priv: '^amq\.', write_priv: ^$}
        topic_permissions:
          - {vhost: shop, exchange: amq.topic, read_priv: .*, write_priv: ^orders}
    - community.rabbitmq.rabbitmq_user: {node: "{{ node }}", user: certificate-only}
    - community.rabbitmq.rabbitmq_user: {node: "{{ node }}", user: guest, state: absent}
    - community.rabbitmq.rabbitmq_policy:
        node: "{{ node }}"
        vhost: shop
        name: short
        pattern: '^orders\.'
        apply_to: queues
        priority: "2"
        tags: {max-length: 100, overflow: reject-publish}
    - community.rabbitmq.rabbitmq_vhost_limits: {node: "{{ node }}", vhost: shop, max_queues: 50}
    - community.rabbitmq.rabbitmq_user_limits: {node: "{{ node }}", user: deploy, max_connections: 5, max_channels: 9}
    - community.rabbitmq.rabbitmq_parameter:
        node: "{{ node }}"
        component: vhost-limits
        name: limits
        value: '{"max-connections": 70} '
    - community.rabbitmq.rabbitmq_global_parameter: {node: "{{ node }}", name: region, value: '"north"'}
    - community.rabbitmq.rabbitmq_exchange: {<<: *api, name: orders, exchange_type: topic}
    - community.rabbitmq.rabbitmq_queue: {<<: *api, name: orders.new, message_ttl: 60000, dead_letter_exchange: amq.topic}
    - community.rabbitmq.rabbitmq_binding:
        {<<: *api, name: orders, destination: orders.new, destination_type: queue, routing_key: new}
