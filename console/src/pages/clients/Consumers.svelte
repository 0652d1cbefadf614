<script lang="ts">
  import Page from '../../components/Page.svelte';
  import { route } from '../../lib/route.svelte';
  import ConsumerList from './ConsumerList.svelte';
</script>

<Page title="Consumers">
  <ConsumerList
    vhost={route.vhost}
    empty="There are no consumers. One appears here when a client subscribes to a queue."
  />
</Page>
