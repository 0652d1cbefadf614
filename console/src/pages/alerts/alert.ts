import type { Result } from '../../api';

type Report = Result<'get', '/api/alerts'>;

export type Alert = Report['alerts'][number];
export type Silence = Report['silences'][number];
