// The navigation's icons, by the path of their page.

const ICONS: Record<string, string> = {
  '': 'M4 4h6v8H4zM14 4h6v4h-6zM14 12h6v8h-6zM4 16h6v4H4z',
  alerts: 'M4 17h16l-2-3V9A6 6 0 0 0 6 9v5zM10 21h4',
  queues: 'M3 7h18v10H3zM9 7v10M15 7v10',
  streams: 'M3 7q4.5-4 9 0t9 0M3 12q4.5-4 9 0t9 0M3 17q4.5-4 9 0t9 0',
  exchanges: 'M3 12h8l6-6h4M11 12l6 6h4M11 12h10',
  collections: 'M5 6a7 3 0 0 0 14 0A7 3 0 0 0 5 6v12a7 3 0 0 0 14 0V6M5 12a7 3 0 0 0 14 0',
  map: 'M3 6l6-2 6 2 6-2v14l-6 2-6-2-6 2zM9 4v14M15 6v14',
  explain: 'M12 3v3M12 13v8M5 6h12l3 3.5-3 3.5H5z',
  traces: 'M3 6h8M7 12h10M13 18h8',
  unroutable: 'M3 12h8M15 9l6 6M21 9l-6 6',
  'dead-letters': 'M12 18H3V5h18v7M3 6l9 6 9-6M16 16l5 5M21 16l-5 5',
  delayed: 'M3 12a9 9 0 1 0 18 0 9 9 0 1 0-18 0M12 7v5l3 2',
  connections: 'M9 3v5M15 3v5M6 8h12v3a6 6 0 0 1-12 0zM12 17v4',
  channels: 'M4 8h16l-4-4M20 16H4l4 4',
  consumers: 'M12 3v11M8 10l4 4 4-4M4 15v5h16v-5',
  'mqtt-sessions': 'M4 4a16 16 0 0 1 16 16M4 11a9 9 0 0 1 9 9M4 17a3 3 0 0 1 3 3',
  'mqtt-topics': 'M5 4v14h6M5 9h6M14 7h6v4h-6zM14 16h6v4h-6z',
  retained: 'M6 4h12v17l-6-4-6 4z',
  cluster: 'M9 3h6v6H9zM3 15h6v6H3zM15 15h6v6h-6zM10 9l-4 6M14 9l4 6M9 18h6',
  policies: 'M4 7h16M4 17h16M9 4v6M15 14v6',
  links: 'M9 7H7a5 5 0 0 0 0 10h2M15 7h2a5 5 0 0 1 0 10h-2M8 12h8',
  users: 'M8 8a4 4 0 1 0 8 0 4 4 0 1 0-8 0M4 21a8 6 0 0 1 16 0',
  audit: 'M5 3h14v18H5zM9 8h6M9 12h6M9 16h3',
  definitions: 'M9 4H7v6l-3 2 3 2v6h2M15 4h2v6l3 2-3 2v6h-2',
  vhosts: 'M3 9l9-5 9 5-9 5zM3 15l9 5 9-5',
  limits: 'M4 4h16M12 21V8M7 13l5-5 5 5',
  node: 'M3 4h18v7H3zM3 13h18v7H3zM7 7.5h1M7 16.5h1',
  api: 'M8 7l-5 5 5 5M16 7l5 5-5 5',
};

export function iconOf(path: string): string {
  return ICONS[path] ?? 'M6 6h12v12H6z';
}
