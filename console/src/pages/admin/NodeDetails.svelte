<!-- @component A node's versions, settings, listeners and certificates. -->
<script lang="ts">
  import { live, type Schema } from '../../api';
  import Details from '../../components/Details.svelte';
  import Table from '../../components/Table.svelte';
  import { bytes, duration, time } from '../../lib/format';

  interface Props {
    node: Schema['Node'];
    /** In a cluster, the virtual hosts that it leads. */
    led: (string | null | undefined)[] | undefined;
    clusterName: string | undefined;
    listeners: Schema['Listener'][];
    watermarks: Schema['Watermarks'] | undefined;
  }

  let { node, led, clusterName, listeners, watermarks }: Props = $props();

  const LED_MAX = 20;
  const WARNING_MS = 30 * 86_400_000;

  const name = $derived(node.name);
  const use = live('/api/nodes/{node}/memory', () => ({ node: name }));
  const memory = $derived(use.data?.memory);
  const leftMs = ({ expires_at }: Schema['NodeCertificate']): number => expires_at - Date.now();
</script>

<div class="columns">
  <section class="card">
    <h2>Details</h2>
    <Details
      items={[
        ['Node', node.name],
        ['Cluster name', clusterName],
        ['Leads', led && (led.slice(0, LED_MAX).join(', ') || 'No virtual host') + (led.length > LED_MAX ? ', …' : '')],
        ['Version', `${node.product_name} ${node.product_version}`],
        ['RabbitMQ API version', node.rabbitmq_version],
        ['Process ID', node.os_pid],
        ['Processors', node.processors],
        ['Data directory', node.db_dir],
        ['Log level', node.log_level],
      ]}
    />
  </section>
  <section class="card">
    <h2>Memory and disk</h2>
    <Details
      items={[
        ['Resident memory', bytes(node.mem_used)],
        ['Cached messages', memory && bytes(memory.binary)],
        ['Queue indexes', memory && bytes(memory.msg_index)],
        ['Total memory', watermarks && bytes(watermarks.memory_total)],
        ['Memory high watermark', watermarks?.memory_high_watermark],
        ['Free disk space limit', bytes(node.disk_free_limit)],
      ]}
    />
  </section>
</div>
<section class="card">
  <h2>Listeners</h2>
  <Table
    label="Listeners"
    rows={listeners.filter((one) => one.node === node.name)}
    key={({ protocol, ip_address, port }) => `${protocol} ${ip_address} ${port}`}
    columns={[
      { title: 'Protocol', value: (one) => one.protocol },
      { title: 'Bound to', as: 'name', value: (one) => one.ip_address },
      { title: 'Port', as: 'name', value: (one) => one.port },
      { title: 'TLS', value: (one) => (one.tls ? 'Yes' : 'No') },
    ]}
  />
</section>
{#if node.certificates.length}
  <section class="card">
    <h2>Certificates</h2>
    <Table
      label="Certificates"
      rows={node.certificates}
      key={({ subject, expires_at }) => `${subject} ${expires_at}`}
      columns={[
        { title: 'Subject', as: 'name', value: (one) => one.subject },
        { title: 'Issuer', as: 'name', value: (one) => one.issuer },
        {
          title: 'Expires',
          value: (one) => `${time(one.expires_at)} (${leftMs(one) > 0 ? `in ${duration(leftMs(one))}` : 'expired'})`,
          tone: (one) => (leftMs(one) > 0 ? leftMs(one) < WARNING_MS && 'warn' : 'lost'),
        },
      ]}
    />
  </section>
{/if}
